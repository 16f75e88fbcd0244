// NCCL over Unix sockets. Operations run on their stream. If a peer dies, they hang until the communicator is aborted.
#include <nccl.h>
#include <poll.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cstring>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "emulator.h"

struct ncclComm {
  uint64_t id;
  int rank, size, splits = 0;
  std::vector<int> sockets;
  std::atomic<long> issued, finished;  // The operations of a communicator run in order, even on different streams.
  std::atomic<bool> aborted;
  std::atomic<ncclResult_t> error;
};

namespace {
struct Transfer {
  int peer;
  char* data;
  size_t size;
};
struct Operation {
  std::vector<Transfer> sends, receives;
  std::function<void(std::vector<const char*>&)> combine;  // If it is set, it consumes the received data.
};
struct Batch {
  cudaStream_t stream;
  std::vector<Operation> operations;
};
std::atomic<bool> disconnected;
thread_local int depth;
thread_local std::map<ncclComm*, Batch> batches;

bool hang(ncclComm* comm) {
  while (!comm->aborted) usleep(20000);
  return false;
}

// Sends out[peer] and fills in[peer] for all peers. It returns false after an abort.
bool exchange(ncclComm* comm, std::vector<std::string>& out, std::vector<std::string>& in) {
  if (disconnected) return hang(comm);
  std::vector<size_t> sent(comm->size), received(comm->size);
  in[comm->rank] = out[comm->rank];
  while (!comm->aborted) {
    std::vector<pollfd> waiting;
    for (int peer = 0; peer < comm->size; peer++) {
      int fd = comm->sockets[peer];
      for (short event : {POLLOUT, POLLIN}) {
        auto& data = (event == POLLOUT ? out : in)[peer];
        auto& done = (event == POLLOUT ? sent : received)[peer];
        if (peer == comm->rank || done == data.size()) continue;
        ssize_t count = event == POLLOUT ? send(fd, &data[done], data.size() - done, MSG_DONTWAIT | MSG_NOSIGNAL)
                                         : recv(fd, &data[done], data.size() - done, MSG_DONTWAIT);
        if (count == 0 || (count < 0 && errno != EAGAIN)) {
          if (emu::setting("CUDA_EMULATOR_REMOTE_ERRORS", 0)) comm->error = ncclRemoteError;
          return hang(comm);
        }
        if ((done += std::max(count, 0l)) < data.size()) waiting.push_back({fd, event});
      }
    }
    if (waiting.empty()) return true;
    poll(waiting.data(), waiting.size(), 20);
  }
  return false;
}

// Each message starts with its size in 8 bytes, which reveals collectives that do not match.
bool run(ncclComm* comm, const std::vector<Operation>& operations) {
  std::vector<std::string> out(comm->size), in(comm->size);
  std::vector<size_t> read(comm->size);
  for (auto& operation : operations) {
    for (auto& one : operation.sends) out[one.peer].append((char*)&one.size, 8).append(one.data, one.size);
    for (auto& one : operation.receives) in[one.peer].append(8 + one.size, 0);
  }
  if (!exchange(comm, out, in)) return false;
  for (auto& operation : operations) {
    std::vector<const char*> parts;
    for (auto& one : operation.receives) {
      const char* message = &in[one.peer][std::exchange(read[one.peer], read[one.peer] + 8 + one.size)];
      if (memcmp(message, &one.size, 8)) {
        fputs("CUDA EMULATOR: the collectives do not match\n", stderr);
        return hang(comm);
      }
      parts.push_back(message + 8);
      if (!operation.combine) memcpy(one.data, message + 8, one.size);
    }
    if (operation.combine) operation.combine(parts);
  }
  return true;
}

std::function<void()> in_order(ncclComm* comm, std::vector<Operation> operations) {
  return [=, ticket = comm->issued++] {
    while (comm->finished < ticket && !comm->aborted) usleep(200);
    run(comm, operations);
    comm->finished++;
  };
}

ncclResult_t submit(ncclComm* comm, cudaStream_t stream, Operation operation) {
  ncclGroupStart();
  batches[comm].stream = stream;
  batches[comm].operations.push_back(std::move(operation));
  return ncclGroupEnd();
}

// Sends to every rank and receives from every rank. `step` is the distance between the inputs for two ranks.
Operation with_all(ncclComm* comm, const void* from, size_t step, void* to, size_t size) {
  Operation operation;
  for (int peer = 0; peer < comm->size; peer++) {
    operation.sends.push_back({peer, emu::host(from) + peer * step, size});
    operation.receives.push_back({peer, emu::host(to) + peer * size, size});
  }
  return operation;
}

template <class T>
std::vector<T> gather_on_host(ncclComm* comm, T value) {
  std::vector<T> all(comm->size);
  in_order(comm, {with_all(comm, &value, 0, all.data(), sizeof value)})();
  return all;
}

struct BFloat16 {
  uint16_t bits;
  BFloat16(float value) {
    auto word = std::bit_cast<uint32_t>(value);
    bits = (word + 0x7fff + (word >> 16 & 1)) >> 16;
  }
  operator float() const { return std::bit_cast<float>(uint32_t(bits) << 16); }
};

template <class T>
T apply(ncclRedOp_t op, T a, T b) {
  if (op == ncclMax) return std::max(a, b);
  if (op == ncclMin) return std::min(a, b);
  if (op == ncclProd) return T(a * b);
  return T(a + b);
}

// As in a ring, the order of the terms depends on the position of an element in the buffer.
template <class T>
void reduce(std::vector<const char*>& parts, char* to, size_t count, ncclRedOp_t op) {
  int ranks = parts.size();
  for (size_t i = 0; i < count; i++) {
    auto term = [&](int k) { return ((const T*)parts[(i * ranks / count + k) % ranks])[i]; };
    T a = term(0);
    for (int k = 1; k < ranks; k++) {
      T b = term(k);
      a = apply(op, a, b);
    }
    ((T*)to)[i] = op == ncclAvg ? T(a / ranks) : a;
  }
}

// Both tables are indexed by ncclDataType_t. The 8-bit floats cannot be reduced.
constexpr size_t SIZES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
constexpr std::array<decltype(&reduce<float>), 10> REDUCERS = {
    reduce<int8_t>,   reduce<uint8_t>,  reduce<int32_t>, reduce<uint32_t>, reduce<int64_t>,
    reduce<uint64_t>, reduce<_Float16>, reduce<float>,   reduce<double>,   reduce<BFloat16>};

Operation reduction(ncclComm* comm, const void* from, size_t step, void* to, size_t count, ncclDataType_t type,
                    ncclRedOp_t op) {
  Operation operation = with_all(comm, from, step, nullptr, count * SIZES[type]);
  operation.combine = [=](auto& parts) {
    if (to) REDUCERS.at(type)(parts, emu::host(to), count, op);
  };
  return operation;
}

ncclResult_t connect_all(ncclComm_t* result, uint64_t id, int rank, int size) {
  if (cudaFree(nullptr)) return ncclUnhandledCudaError;
  auto comm = *result = new ncclComm{id, rank, size, 0, std::vector<int>(size, -1)};
  auto open = [] { return socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0); };
  auto attach = [&](auto call, int fd, int to) {
    sockaddr_un address{AF_UNIX};
    sprintf(address.sun_path + 1, "nccl-%lx-%d", id, to);
    return call(fd, (sockaddr*)&address, sizeof address);
  };
  int listener = open();
  attach(bind, listener, rank);
  listen(listener, size);
  for (int peer = 0; peer < rank; peer++) {
    for (comm->sockets[peer] = open(); attach(connect, comm->sockets[peer], peer);) usleep(5000);
    send(comm->sockets[peer], &rank, sizeof rank, MSG_NOSIGNAL);
  }
  for (int missing = size - rank - 1, peer; missing;) {
    int fd = accept4(listener, nullptr, nullptr, SOCK_CLOEXEC);
    if (fd >= 0 && TEMP_FAILURE_RETRY(recv(fd, &peer, sizeof peer, MSG_WAITALL)) > 0) {
      comm->sockets[peer] = fd;
      missing--;
    }
  }
  close(listener);
  auto gpus = gather_on_host(comm, emu::physical_device());
  if (std::set(gpus.begin(), gpus.end()).size() == gpus.size()) return ncclSuccess;
  fputs("CUDA EMULATOR: two ranks of a communicator use the same GPU\n", stderr);
  return ncclInvalidUsage;
}
}  // namespace

extern "C" void emu_disconnect() { disconnected = true; }

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  return getrandom(id, sizeof *id, 0) > 0 ? ncclSuccess : ncclSystemError;
}
ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return connect_all(comm, *(uint64_t*)&id, rank, size);
}
ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t*) {
  return ncclCommInitRank(comm, size, id, rank);
}
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* comm, ncclConfig_t*) {
  std::array mine{color, key, parent->rank};
  int rank = 0, size = 0;
  for (auto other : gather_on_host(parent, mine)) {
    if (other[0] != color) continue;
    size++;
    if (other < mine) rank++;
  }
  uint64_t id = (parent->id * 1000003 + ++parent->splits) * 1000003 + color;
  *comm = nullptr;
  return color == NCCL_SPLIT_NOCOLOR ? ncclSuccess : connect_all(comm, id, rank, size);
}
// Aborted operations leave their outputs unchanged, and the work behind them on the stream then runs.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  comm->aborted = true;
  for (int fd : comm->sockets) shutdown(fd, SHUT_RDWR);
  usleep(1000 * emu::setting("CUDA_EMULATOR_ABORT_MS", 500));
  return ncclSuccess;
}
ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  while (comm->finished < comm->issued && !comm->aborted && !cudaPeekAtLastError()) usleep(1000);
  return ncclSuccess;
}
ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  ncclCommFinalize(comm);
  return ncclCommAbort(comm);
}
ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
  *error = comm->error;
  return ncclSuccess;
}
ncclResult_t ncclCommCount(ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}
ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}
ncclResult_t ncclCommRegister(ncclComm_t, void* data, size_t, void** handle) {
  *handle = data;
  return ncclSuccess;
}
ncclResult_t ncclCommDeregister(ncclComm_t, void*) { return ncclSuccess; }
const char* ncclGetLastError(ncclComm_t) { return ""; }

ncclResult_t ncclGroupStart() {
  depth++;
  return ncclSuccess;
}
ncclResult_t ncclGroupEnd() {
  if (--depth) return ncclSuccess;
  for (auto& [comm, batch] : std::exchange(batches, {}))
    if (emu::launch(batch.stream, in_order(comm, batch.operations))) return ncclUnhandledCudaError;
  return ncclSuccess;
}

#define BUFFERS const void *from, void *to, size_t count, ncclDataType_t type
#define WHERE ncclComm_t comm, cudaStream_t stream
#define BYTES (count * SIZES[type])
ncclResult_t ncclAllGather(BUFFERS, WHERE) { return submit(comm, stream, with_all(comm, from, 0, to, BYTES)); }
ncclResult_t ncclAlltoAll(BUFFERS, WHERE) { return submit(comm, stream, with_all(comm, from, BYTES, to, BYTES)); }
ncclResult_t ncclAllReduce(BUFFERS, ncclRedOp_t op, WHERE) {
  return submit(comm, stream, reduction(comm, from, 0, to, count, type, op));
}
ncclResult_t ncclReduceScatter(BUFFERS, ncclRedOp_t op, WHERE) {
  return submit(comm, stream, reduction(comm, from, BYTES, to, count, type, op));
}
ncclResult_t ncclReduce(BUFFERS, ncclRedOp_t op, int root, WHERE) {
  return ncclAllReduce(from, comm->rank == root ? to : nullptr, count, type, op, comm, stream);
}
ncclResult_t ncclBroadcast(BUFFERS, int root, WHERE) {
  Operation operation = comm->rank == root ? with_all(comm, from, 0, to, BYTES) : Operation{};
  operation.receives = {{root, emu::host(to), BYTES}};
  return submit(comm, stream, operation);
}
ncclResult_t ncclGather(BUFFERS, int root, WHERE) {
  Operation operation = comm->rank == root ? with_all(comm, from, 0, to, BYTES) : Operation{};
  operation.sends = {{root, emu::host(from), BYTES}};
  return submit(comm, stream, operation);
}
ncclResult_t ncclBcast(void* data, size_t count, ncclDataType_t type, int root, WHERE) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}
ncclResult_t ncclSend(const void* from, size_t count, ncclDataType_t type, int peer, WHERE) {
  return submit(comm, stream, {.sends = {{peer, emu::host(from), BYTES}}});
}
ncclResult_t ncclRecv(void* to, size_t count, ncclDataType_t type, int peer, WHERE) {
  return submit(comm, stream, {.receives = {{peer, emu::host(to), BYTES}}});
}
