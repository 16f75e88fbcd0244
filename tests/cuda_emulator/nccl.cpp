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
#include <thread>
#include <utility>
#include <vector>

#include "emulator.h"

struct ncclComm {
  uint64_t id;
  int rank, size, device, splits = 0;
  std::vector<int> sockets, setup_sockets;  // Kernels use the first, and the host uses the second.
  std::atomic<long> issued, finished;       // The operations of a communicator run in order, even on different streams.
  std::atomic<bool> aborted;
  std::atomic<ncclResult_t> error;  // It is ncclInProgress while `job` runs.
  bool blocking = true;
  std::thread job;
  std::set<std::pair<int, bool>> connected;  // The peers and directions that a send or receive has used.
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
  bool is_p2p = false;
};
struct Batch {
  cudaStream_t stream;
  std::vector<Operation> operations;
};
std::atomic<bool> disconnected;
thread_local int depth;
thread_local std::map<ncclComm*, Batch> batches;
std::atomic<const char*> last_error = "";
std::atomic<int> calls, aborts;  // The threads that are inside a call or a group, and inside ncclCommAbort.

// NCCL's guide to fault tolerance forbids these uses. torch's watchdog relies on them, so they are allowed by default.
void forbid(bool happens, const char* what) {
  if (!happens || !emu::setting("CUDA_EMULATOR_STRICT_ABORT", 0)) return;
  fprintf(stderr, "CUDA EMULATOR: %s\n", what);
  abort();
}

void enter() {
  calls++;
  forbid(aborts, "an NCCL call started during ncclCommAbort");
}

// Marks the duration of a call.
struct Call {
  Call(ncclComm* comm = nullptr) {
    enter();
    forbid(comm && comm->aborted, "a communicator was used after ncclCommAbort");
  }
  ~Call() { calls--; }
};

// Runs the slow part of a call, which a nonblocking communicator does in the background.
ncclResult_t perform(ncclComm* comm, std::function<ncclResult_t()> work) {
  if (comm->blocking) return work();
  if (comm->job.joinable()) comm->job.join();
  comm->error = ncclInProgress;
  comm->job = std::thread([=] {
    ncclResult_t expected = ncclInProgress;
    comm->error.compare_exchange_strong(expected, work());
  });
  return ncclInProgress;
}

bool hang(ncclComm* comm) {
  while (!comm->aborted) usleep(20000);
  return false;
}

// Sends out[peer] and fills in[peer] for all peers. It returns false after an abort.
bool exchange(ncclComm* comm, std::vector<int>& sockets, std::vector<std::string>& out, std::vector<std::string>& in) {
  std::vector<size_t> sent(comm->size), received(comm->size);
  in[comm->rank] = out[comm->rank];
  while (!comm->aborted) {
    std::vector<pollfd> waiting;
    for (int peer = 0; peer < comm->size; peer++) {
      int fd = sockets[peer];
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
  if (disconnected) return hang(comm);
  if (!exchange(comm, comm->sockets, out, in)) return false;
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

// The first send to a peer, or receive from it, waits on the host until that peer has made the matching call.
bool connect_peers(ncclComm* comm, const std::vector<Operation>& operations) {
  std::vector<std::string> out(comm->size), in(comm->size);
  for (auto& operation : operations)
    for (bool sends : {true, false})
      for (auto& one : sends ? operation.sends : operation.receives)
        if (operation.is_p2p && comm->connected.emplace(one.peer, sends).second) in[one.peer] = out[one.peer] += "c";
  return exchange(comm, comm->setup_sockets, out, in);
}

ncclResult_t submit(ncclComm* comm, cudaStream_t stream, Operation operation) {
  Call call(comm);
  if (comm->error == ncclInProgress) {
    last_error = "Attempt to use communicator before the previous operation returned ncclSuccess";
    return ncclInvalidArgument;
  }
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

// Connects to every peer. It returns false after an abort.
bool connect_all(ncclComm* comm, std::vector<int>& sockets, const char* purpose) {
  auto open = [] { return socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0); };
  auto attach = [&](auto call, int fd, int to) {
    sockaddr_un address{AF_UNIX};
    sprintf(address.sun_path + 1, "nccl-%lx-%s-%d", comm->id, purpose, to);
    return call(fd, (sockaddr*)&address, sizeof address);
  };
  sockets.assign(comm->size, -1);
  pollfd listener{open(), POLLIN};
  attach(bind, listener.fd, comm->rank);
  listen(listener.fd, comm->size);
  for (int peer = 0; peer < comm->rank; peer++) {
    for (sockets[peer] = open(); attach(connect, sockets[peer], peer) && !comm->aborted;) usleep(5000);
    send(sockets[peer], &comm->rank, sizeof comm->rank, MSG_NOSIGNAL);
  }
  for (int missing = comm->size - comm->rank - 1, peer; missing && !comm->aborted;) {
    int fd = poll(&listener, 1, 20) > 0 ? accept4(listener.fd, nullptr, nullptr, SOCK_CLOEXEC) : -1;
    if (fd >= 0 && TEMP_FAILURE_RETRY(recv(fd, &peer, sizeof peer, MSG_WAITALL)) > 0) {
      sockets[peer] = fd;
      missing--;
    }
  }
  close(listener.fd);
  return !comm->aborted;
}

ncclResult_t create(ncclComm_t* result, uint64_t id, int rank, int size, bool blocking) {
  Call call;
  int device;
  if (cudaFree(nullptr) || cudaGetDevice(&device)) return ncclUnhandledCudaError;
  auto comm = *result = new ncclComm{.id = id, .rank = rank, .size = size, .device = device, .blocking = blocking};
  std::array<size_t, 2> gpu{std::hash<std::string>()(getenv("NCCL_HOSTID") ?: ""), size_t(emu::physical_device())};
  return perform(comm, [=] {
    if (!connect_all(comm, comm->sockets, "data") || !connect_all(comm, comm->setup_sockets, "setup"))
      return ncclInternalError;
    auto gpus = gather_on_host(comm, gpu);
    if (comm->aborted) return ncclInternalError;
    if (std::set(gpus.begin(), gpus.end()).size() == gpus.size()) return ncclSuccess;
    fputs("CUDA EMULATOR: two ranks of a communicator use the same GPU\n", stderr);
    last_error =
        "Multiple Ranks are using the same GPU/Partition. Set NCCL_MULTI_RANK_GPU_ENABLE=1 to enable this "
        "configuration.";
    return ncclInvalidUsage;
  });
}
}  // namespace

extern "C" void emu_disconnect() { disconnected = true; }

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  Call call;
  return getrandom(id, sizeof *id, 0) > 0 ? ncclSuccess : ncclSystemError;
}
ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return create(comm, *(uint64_t*)&id, rank, size, true);
}
ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  if (config && config->magic != 0xcafebeef) return ncclInvalidArgument;
  return create(comm, *(uint64_t*)&id, rank, size, !config || config->blocking);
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
  return color == NCCL_SPLIT_NOCOLOR ? ncclSuccess : create(comm, id, rank, size, true);
}
// Aborted operations leave their outputs unchanged, and the work behind them on the stream then runs.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  aborts++;
  forbid(comm->blocking, "ncclCommAbort needs a nonblocking communicator");
  forbid(calls, "ncclCommAbort started during another NCCL call");
  forbid(comm->aborted, "a communicator was aborted twice");
  comm->aborted = true;
  if (comm->job.joinable()) comm->job.join();
  for (auto& sockets : {comm->sockets, comm->setup_sockets})
    for (int fd : sockets) shutdown(fd, SHUT_RDWR);
  usleep(1000 * emu::setting("CUDA_EMULATOR_ABORT_MS", 500));
  aborts--;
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
  Call call(comm);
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
const char* ncclGetLastError(ncclComm_t) { return last_error; }

ncclResult_t ncclGroupStart() {
  if (!depth++) enter();
  return ncclSuccess;
}
ncclResult_t ncclGroupEnd() {
  if (--depth) return ncclSuccess;
  ncclResult_t result = ncclSuccess;
  for (auto& [comm, batch] : std::exchange(batches, {}))
    result = perform(comm,
                     [comm, batch] {
                       if (!connect_peers(comm, batch.operations)) return ncclInternalError;
                       if (!comm->blocking) cudaSetDevice(comm->device);
                       return emu::launch(batch.stream, in_order(comm, batch.operations)) ? ncclUnhandledCudaError
                                                                                          : ncclSuccess;
                     })
                 ?: result;
  calls--;
  return result;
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
  return submit(comm, stream, {.sends = {{peer, emu::host(from), BYTES}}, .is_p2p = true});
}
ncclResult_t ncclRecv(void* to, size_t count, ncclDataType_t type, int peer, WHERE) {
  return submit(comm, stream, {.receives = {{peer, emu::host(to), BYTES}}, .is_p2p = true});
}
