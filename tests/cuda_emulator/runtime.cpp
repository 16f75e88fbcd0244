// The CUDA runtime, driver and NVML calls that torch needs. Each stream is a thread with a queue.
#include <dlfcn.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <csignal>
#include <cstring>
#include <deque>
#include <fstream>
#include <future>
#include <map>
#include <optional>
#include <set>
#include <sstream>
#include <thread>
#include <utility>
#include <vector>

#include "emulator.h"

using Clock = std::chrono::steady_clock;
using Lock = std::unique_lock<std::mutex>;
using Mark = std::shared_future<Clock::time_point>;  // It becomes ready when a stream reaches it.
#define TRY(call) \
  if (cudaError_t error = (call)) return last_error = error

namespace {
// Device pointers lie in an inaccessible range of this size. The memory behind them lies in the range that follows it.
constexpr size_t ARENA = 1ul << 38;
constexpr size_t PAGE = 4096;
constexpr size_t LARGE_DOWNLOAD = 128 << 10;
constexpr size_t QUEUE_LENGTH = 1024;
constexpr int NCCL_INTERNAL_ERROR = 3;
constexpr int NVML_NOT_SUPPORTED = 3;

struct Block {
  size_t size;
  int device;
  const char* start = nullptr;  // Only `find` sets it.
};
struct Device {
  std::atomic<CUstream_st*> stream;  // The default stream stands for the context.
  size_t used;
};

// The containers are never destroyed, because streams may still run while the process exits.
auto& visible = *new std::vector<int>;
auto& streams = *new std::vector<CUstream_st*>;
auto& blocks = *new std::map<const char*, Block>;
auto& pinned = *new std::map<const char*, Block>;
std::mutex mutex;
Device devices[16];
char *arena, *next_address;
std::atomic<pid_t> owner;         // The process that has initialized the driver.
std::atomic<cudaError_t> sticky;  // An error that every later call returns.
std::atomic<bool> holds_downloads;
std::atomic<int> large_downloads;  // Those that are queued or running.
thread_local int current;
thread_local cudaError_t last_error;
}  // namespace

struct Counters {
  std::atomic<long> launches, syncs, to_host, to_device, pinned;
} emu_counters;

struct CUevent_st {
  Mark mark;
};

struct CUstream_st {
  int device = current;
  bool started = false;
  std::mutex mutex;
  std::condition_variable changed;
  std::deque<std::function<void()>> queue;  // The first item is running.

  void push(std::function<void()> work) {
    Lock lock(mutex);
    if (!std::exchange(started, true)) std::thread([this] { run(); }).detach();
    changed.wait(lock, [&] { return queue.size() < QUEUE_LENGTH; });
    queue.push_back(std::move(work));
    changed.notify_all();
  }
  bool idle() {
    Lock lock(mutex);
    return queue.empty();
  }
  Mark mark() {
    auto promise = std::make_shared<std::promise<Clock::time_point>>();
    Mark result = promise->get_future();
    auto reach = [promise] { promise->set_value(Clock::now()); };
    idle() ? reach() : push(reach);
    return result;
  }
  void run() {
    sigset_t all;
    sigfillset(&all);
    pthread_sigmask(SIG_BLOCK, &all, nullptr);
    long lag = emu::setting("CUDA_EMULATOR_LAG_US", 500);
    for (Lock lock(mutex);;) {
      bool was_idle = queue.empty();
      changed.wait(lock, [&] { return !queue.empty(); });
      auto work = std::move(queue.front());
      lock.unlock();
      if (was_idle) usleep(lag);  // A late start exposes missing synchronizations.
      std::exchange(work, nullptr)();
      lock.lock();
      queue.pop_front();
      changed.notify_all();
    }
  }
};

namespace {
int installed() { return emu::setting("CUDA_EMULATOR_DEVICES", 4); }
size_t capacity() { return emu::setting("CUDA_EMULATOR_MEMORY_MB", 4096) << 20; }

void log(const std::string& event) {
  const char *path = getenv("CUDA_EMULATOR_LOG"), *rank = getenv("RANK");
  if (!path) return;
  std::string title;
  std::getline(std::ifstream("/proc/self/cmdline"), title, '\0');
  std::ofstream(path, std::ios::app) << event << " rank=" << (rank ? rank : "-") << " pid=" << getpid() << " " << title
                                     << "\n";
}

// The first call reads CUDA_VISIBLE_DEVICES. After that, CUDA is unusable in forked children.
cudaError_t driver() {
  if (!owner) {
    Lock lock(mutex);
    if (!owner) {
      const char* list = getenv("CUDA_VISIBLE_DEVICES");
      std::string indexes = list ? list : "0,1,2,3,4,5,6,7";
      if (indexes.starts_with("MIG-")) indexes = indexes.substr(4, 1);  // A process sees only the first instance.
      std::istringstream text(indexes);
      for (int index; text >> index && index >= 0 && index < installed(); text.ignore()) visible.push_back(index);
      next_address = arena =
          (char*)mmap(nullptr, 2 * ARENA, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
      owner = getpid();
      log("driver");
    }
  }
  if (owner != getpid()) {
    log("call-after-fork");
    return cudaErrorInitializationError;
  }
  return visible.empty() ? cudaErrorNoDevice : cudaSuccess;
}

cudaError_t healthy() {
  TRY(driver());
  return sticky;
}

cudaError_t context() {
  TRY(healthy());
  Lock lock(mutex);
  if (!devices[current].stream) {
    devices[current].stream = streams.emplace_back(new CUstream_st);
    log("context device=" + std::to_string(visible[current]));
  }
  return cudaSuccess;
}

// Replaces a handle of the default stream with that stream.
cudaError_t resolve(cudaStream_t& stream) {
  if (stream > cudaStreamPerThread) return healthy();
  TRY(context());
  stream = devices[current].stream;
  return cudaSuccess;
}

bool ready(const Mark& mark, int ms = 0) {
  return !mark.valid() || mark.wait_for(std::chrono::milliseconds(ms)) == std::future_status::ready;
}
cudaError_t await(Mark mark) {
  while (!sticky && !ready(mark, 100));
  TRY(sticky);
  return cudaSuccess;
}
Mark mark_of(cudaEvent_t event) {
  Lock lock(mutex);
  return event->mark;
}

cudaError_t drain(int device) {
  emu_counters.syncs++;
  Lock lock(mutex);
  auto all = streams;
  lock.unlock();
  for (auto stream : all)
    if (stream->device == device) TRY(await(stream->mark()));
  return cudaSuccess;
}

// Returns the block that contains an address.
std::optional<Block> find(std::map<const char*, Block>& map, const void* pointer) {
  Lock lock(mutex);
  auto item = map.upper_bound((const char*)pointer);
  if (item == map.begin()) return {};
  auto [start, block] = *std::prev(item);
  if (pointer >= start + block.size) return {};
  block.start = start;
  return block;
}
int unsupported() { return cudaErrorNotSupported; }
}  // namespace

long emu::setting(const char* name, long otherwise) { return getenv(name) ? atol(getenv(name)) : otherwise; }
int emu::physical_device() { return visible[current]; }
char* emu::host(const void* p) { return (char*)p + (arena && p >= arena && p < arena + ARENA ? ARENA : 0); }
void emu::load(const std::string& kernel) {
  static bool is_lazy = setting("CUDA_EMULATOR_LAZY_LOADING", 0);
  static auto& loaded = *new std::set<std::pair<int, std::string>>;
  if (!is_lazy) return;
  Lock lock(mutex);
  bool is_new = loaded.emplace(current, kernel).second;
  lock.unlock();
  if (is_new) drain(current);
}
cudaError_t emu::launch(cudaStream_t stream, std::function<void()> work) {
  TRY(resolve(stream));
  emu_counters.launches++;
  stream->push([work = std::move(work)] {
    if (!sticky) work();
  });
  return cudaSuccess;
}

extern "C" {
// Errors
void emu_fail(int error) { sticky = cudaError_t(error); }
int emu_missing(const char* name) {
  fprintf(stderr, "CUDA EMULATOR: %s is not implemented\n", name);
  if (std::string(name).starts_with("nccl")) return NCCL_INTERNAL_ERROR;
  return last_error = cudaErrorNotSupported;
}
cudaError_t cudaPeekAtLastError() { return sticky ? sticky.load() : last_error; }
cudaError_t cudaGetLastError() { return sticky ? sticky.load() : std::exchange(last_error, cudaSuccess); }

// Devices. As in CUDA 12 and later, cudaSetDevice creates a context and cudaGetDevice does not.
cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}
cudaError_t cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }
cudaError_t cudaGetDeviceCount(int* count) {
  TRY(driver());
  *count = visible.size();
  return cudaSuccess;
}
cudaError_t cudaGetDevice(int* device) {
  TRY(driver());
  *device = current;
  return cudaSuccess;
}
cudaError_t cudaSetDevice(int device) {
  TRY(driver());
  if (size_t(device) >= visible.size()) return last_error = cudaErrorInvalidDevice;
  current = device;
  return devices[device].stream ? cudaSuccess : context();
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* p, int device) {
  TRY(driver());
  *p = {};
  strcpy(p->name, "Emulated GPU");
  p->major = 8;
  p->multiProcessorCount = 108;
  p->warpSize = 32;
  p->totalGlobalMem = capacity();
  p->maxThreadsPerBlock = 1024;
  p->maxThreadsPerMultiProcessor = 2048;
  p->uuid.bytes[0] = p->pciBusID = visible[device];
  return cudaSuccess;
}
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) {
  *value = 0;
  return driver();
}
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) {
  *can = 0;
  return driver();
}
cudaError_t cudaDeviceSynchronize() {
  TRY(context());
  return drain(current);
}

// Memory. Freeing or unpinning it waits for the device.
cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  *total = capacity();
  *free = *total - devices[current].used;
  return context();
}
cudaError_t cudaMalloc(void** pointer, size_t size) {
  TRY(context());
  Lock lock(mutex);
  size = (size + PAGE - 1) / PAGE * PAGE;
  if (devices[current].used + size > capacity()) return last_error = cudaErrorMemoryAllocation;
  if (next_address + size > arena + ARENA || mprotect(emu::host(next_address), size, PROT_READ | PROT_WRITE)) {
    fputs("CUDA EMULATOR: the host has no more memory or addresses for the device\n", stderr);
    return last_error = cudaErrorMemoryAllocation;
  }
  devices[current].used += size;
  blocks[next_address] = {size, current};
  *pointer = std::exchange(next_address, next_address + size + PAGE);
  return cudaSuccess;
}
cudaError_t cudaFree(void* pointer) {
  if (!pointer) return context();
  TRY(healthy());
  auto block = find(blocks, pointer);
  if (!block) return last_error = cudaErrorInvalidValue;
  TRY(drain(block->device));
  Lock lock(mutex);
  madvise(emu::host(pointer), block->size, MADV_DONTNEED);
  devices[block->device].used -= block->size;
  blocks.erase((char*)pointer);
  return cudaSuccess;
}
cudaError_t cudaHostRegister(void* pointer, size_t size, unsigned) {
  TRY(context());
  if (!size) return last_error = cudaErrorInvalidValue;
  if (find(pinned, pointer)) return last_error = cudaErrorHostMemoryAlreadyRegistered;
  Lock lock(mutex);
  pinned[(char*)pointer] = {size, current};
  emu_counters.pinned += size;
  return cudaSuccess;
}
cudaError_t cudaHostUnregister(void* pointer) {
  TRY(context());
  TRY(drain(current));
  Lock lock(mutex);
  auto node = pinned.extract((char*)pointer);
  if (!node) return last_error = cudaErrorHostMemoryNotRegistered;
  emu_counters.pinned -= node.mapped().size;
  return cudaSuccess;
}
cudaError_t cudaHostAlloc(void** pointer, size_t size, unsigned) {
  return cudaHostRegister(*pointer = valloc(size), size, 0);
}
cudaError_t cudaFreeHost(void* pointer) {
  TRY(cudaHostUnregister(pointer));
  free(pointer);
  return cudaSuccess;
}
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* result, const void* pointer) {
  TRY(healthy());
  *result = {};
  if (auto block = find(blocks, pointer)) *result = {cudaMemoryTypeDevice, block->device, (void*)pointer};
  if (auto block = find(pinned, pointer)) *result = {cudaMemoryTypeHost, block->device, (void*)pointer, (void*)pointer};
  return cudaSuccess;
}
int emu_hold_downloads(bool holds) {
  int waiting = large_downloads;
  holds_downloads = holds;
  return waiting;
}
// A pageable source is read immediately, and a pageable target makes the copy synchronous.
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind, cudaStream_t stream) {
  TRY(resolve(stream));
  char *target = emu::host(to), *source = emu::host(from);
  for (auto address : {(const char*)to, (const char*)from})  // A copy cannot extend beyond a pinned range.
    if (auto block = find(pinned, address); block && address + size > block->start + block->size)
      return last_error = cudaErrorInvalidValue;
  if (target == to) emu_counters.to_host += size;
  if (source == from) emu_counters.to_device += size;
  if (source == from && !find(pinned, from))
    return emu::launch(stream, [=, staged = std::string(source, size)] { memcpy(target, staged.data(), size); });
  static long bytes_per_us = emu::setting("CUDA_EMULATOR_DOWNLOAD_MBPS", 0);
  auto delay = std::chrono::microseconds(bytes_per_us && target == to ? size / bytes_per_us : 0);
  bool is_large = target == to && size >= LARGE_DOWNLOAD;
  large_downloads += is_large;
  TRY(emu::launch(stream, [=] {
    while (is_large && holds_downloads) usleep(1000);
    std::this_thread::sleep_for(delay);
    memmove(target, source, size);
    large_downloads -= is_large;
  }));
  return target == to && !find(pinned, to) ? await(stream->mark()) : cudaSuccess;
}
cudaError_t cudaMemcpy(void* to, const void* from, size_t size, cudaMemcpyKind kind) {
  TRY(cudaMemcpyAsync(to, from, size, kind, nullptr));
  return cudaStreamSynchronize(nullptr);
}
cudaError_t cudaMemcpyPeerAsync(void* to, int, const void* from, int, size_t size, cudaStream_t stream) {
  return cudaMemcpyAsync(to, from, size, cudaMemcpyDefault, stream);
}
cudaError_t cudaMemsetAsync(void* to, int value, size_t size, cudaStream_t stream) {
  return emu::launch(stream, [=] { memset(emu::host(to), value, size); });
}

// Streams and events
cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return context();
}
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  TRY(context());
  Lock lock(mutex);
  *stream = streams.emplace_back(new CUstream_st);
  return cudaSuccess;
}
cudaError_t cudaStreamDestroy(cudaStream_t) { return healthy(); }
cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) {
  *priority = 0;
  return cudaSuccess;
}
cudaError_t cudaStreamQuery(cudaStream_t stream) {
  TRY(resolve(stream));
  return stream->idle() ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  TRY(resolve(stream));
  emu_counters.syncs++;
  return await(stream->mark());
}
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  TRY(resolve(stream));
  if (Mark mark = mark_of(event); !ready(mark)) stream->push([mark] { mark.wait(); });
  return cudaSuccess;
}
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  *status = {};
  return healthy();
}
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long*,
                                     cudaGraph_t*, const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
  return cudaStreamIsCapturing(stream, status);
}
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  TRY(context());
  *event = new CUevent_st;
  return cudaSuccess;
}
cudaError_t cudaEventDestroy(cudaEvent_t event) {
  TRY(healthy());
  delete event;
  return cudaSuccess;
}
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  TRY(resolve(stream));
  Mark mark = stream->mark();
  Lock lock(mutex);
  event->mark = mark;
  return cudaSuccess;
}
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}
cudaError_t cudaEventQuery(cudaEvent_t event) {
  TRY(healthy());
  return ready(mark_of(event)) ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  TRY(healthy());
  emu_counters.syncs++;
  return await(mark_of(event));
}
cudaError_t cudaEventElapsedTime(float* ms, cudaEvent_t start, cudaEvent_t end) {
  TRY(cudaEventQuery(start));
  TRY(cudaEventQuery(end));
  *ms = std::chrono::duration<float, std::milli>(mark_of(end).get() - mark_of(start).get()).count();
  return cudaSuccess;
}

// The driver API and NVML
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
  *function = dlsym(RTLD_DEFAULT, name) ?: (void*)unsupported;
  if (status) *status = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}
int cuThreadExchangeStreamCaptureMode(int*) { return 0; }
int cuInit(unsigned) { return driver(); }
int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* active) {
  *flags = 0;
  *active = devices[device].stream != nullptr;
  return owner == getpid() ? 0 : cudaErrorInitializationError;
}
int cuCtxGetCurrent(void** context) {
  *context = devices[current].stream;
  return 0;
}
int cuGetErrorString(int, const char** text) {
  *text = "error of the emulated driver";
  return 0;
}
int nvmlInit() { return 0; }
int nvmlInit_v2() { return 0; }
int nvmlInitWithFlags(unsigned) { return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, size_t* handle) {
  *handle = index;
  return 0;
}
int nvmlDeviceGetUUID(size_t handle, char* text, unsigned size) {
  snprintf(text, size, "GPU-emulated-%zu", handle);
  return 0;
}
// A fault of a GPU outlasts its processes, so a file holds the error code.
int nvmlDeviceGetMemoryInfo(size_t handle, void*) {
  int error = 0;
  std::ifstream("nvml-error-" + std::to_string(handle)) >> error;
  return error;
}
// The only field is the recovery action. Its status and value are words 7 and 8 of the structure.
int nvmlDeviceGetFieldValues(size_t handle, int, unsigned* field) {
  const unsigned not_supported = 3;
  field[7] = std::ifstream("nvml-action-" + std::to_string(handle)) >> field[8] ? 0 : not_supported;
  return 0;
}
int nvmlDeviceGetRemappedRows() { return NVML_NOT_SUPPORTED; }
int nvmlDeviceGetCount_v2(int* count) {
  *count = installed();
  return 0;
}
int nvmlDeviceGetHandleByPciBusId_v2(const char*, void**) { return 0; }
int nvmlDeviceGetComputeRunningProcesses(void*, unsigned* count, void*) { return *count = 0; }
int nvmlDeviceGetNvLinkRemoteDeviceType() { return NVML_NOT_SUPPORTED; }
int nvmlDeviceGetNvLinkRemotePciInfo_v2() { return NVML_NOT_SUPPORTED; }
int nvmlSystemGetCudaDriverVersion_v2(int* version) { return cudaDriverGetVersion(version); }
}
