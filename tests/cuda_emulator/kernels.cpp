// Replaces aten's CUDA kernels with its CPU kernels, which run asynchronously on the current stream.
// The calling thread first runs the kernel on zeros, to check the arguments and to learn the shapes of the results.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/randn.h>
#include <c10/cuda/CUDAGuard.h>
#include <torch/library.h>

#include <random>
#include <set>
#include <thread>

#include "emulator.h"

using at::Tensor;
using c10::DispatchKey;
using c10::IValue;
using torch::jit::Stack;
using Names = std::set<std::string>;

namespace {
// These keep their real implementations, as do all views.
const Names REAL = {"empty",
                    "empty_strided",
                    "resize_",
                    "set_",
                    "is_set_to",
                    "record_stream",
                    "_local_scalar_dense",
                    "is_pinned",
                    "_pin_memory",
                    "_efficientzerotensor",
                    "_fused_sdp_choice",
                    "native_dropout"};
// These have no CUDA kernel in the dispatcher, but launch one themselves.
const Names COMPOSITES = {"copy_", "convolution", "convolution_backward"};
// These accept indices on the CPU.
const Names CPU_INDICES = {"index", "_index_put_impl_"};
// These sum in an order that depends on the algorithm, or on the timing of atomic additions.
const Names NOISY = {"mm", "addmm", "bmm", "baddbmm", "convolution", "convolution_backward", "embedding_dense_backward"};

template <class F>
IValue map_tensors(const IValue& value, F&& f) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(f(value.toTensor())) : value;
  if (!value.isList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, map_tensors(list.get(i), f));
  return list;
}
template <class F>
Stack map_stack(Stack stack, F&& f) {
  for (auto& value : stack) value = map_tensors(value, f);
  return stack;
}
std::vector<Tensor> tensors_of(const Stack& stack) {
  std::vector<Tensor> found;
  map_stack(stack, [&](const Tensor& t) { return found.emplace_back(t); });
  return found;
}

// Like a real kernel, the result does not keep device memory alive. CPU arguments are passed by value.
Tensor on_host(const Tensor& t) {
  Tensor result =
      t.is_cuda() ? at::from_blob(emu::host(t.const_data_ptr()), t.sizes(), t.strides(), t.dtype()) : t.clone();
  if (t.unsafeGetTensorImpl()->is_wrapped_number()) result.unsafeGetTensorImpl()->set_wrapped_number(true);
  if (t.is_cuda()) {
    result._set_conj(t.is_conj());
    result._set_neg(t.is_neg());
  }
  return result;
}
Tensor stand_in(const Tensor& t, bool with_values) {
  if (!t.is_cuda()) return t;
  Tensor result = at::empty_strided(t.sizes(), t.strides(), t.dtype());
  if (size_t size = result.storage().nbytes())
    with_values ? memcpy(result.data_ptr(), emu::host(t.const_data_ptr()), size) : memset(result.data_ptr(), 0, size);
  return result;
}

std::string name_of(const c10::OperatorHandle& op) { return op.schema().name().substr(strlen("aten::")); }

Stack run_on_cpu(const c10::OperatorHandle& op, Stack stack, uint64_t seed) {
  for (size_t i = 0; i < stack.size(); i++) {
    auto& name = op.schema().arguments()[i].name();
    if (name == "generator") stack[i] = at::detail::createCPUGenerator(seed);
    if (stack[i].isDevice()) stack[i] = c10::Device(at::kCPU);
    if (name == "half_to_float" && stack[i].toBool()) {
      stack[0] = stack[0].toTensor().to(at::kFloat);
      stack[i] = false;
    }
    if (name == "input_dtype" && stack[i].isInt()) stack[i] = stack[0].toTensor().scalar_type();
  }
  op.callBoxed(stack);
  return stack;
}

// Derives a seed from the real CUDA generator, and advances that generator.
uint64_t draw_seed(const IValue& argument, c10::Device device) {
  at::Generator generator = argument.isNone() ? at::globalContext().defaultGenerator(device) : argument.toGenerator();
  TORCH_CHECK(generator.device().is_cuda(), "a CUDA kernel needs a CUDA generator, but got one for ",
              generator.device());
  std::scoped_lock lock(generator.mutex());
  generator.set_offset(generator.get_offset() + 4);
  return (generator.current_seed() * 0x9E3779B97F4A7C15 + generator.get_offset()) * 0xBF58476D1CE4E5B9 >> 32;
}

// Returns the seed of a launch's rounding errors, or 0 for the CPU's result.
uint64_t noise_seed(const std::string& name) {
  auto number = [](const char* variable) { return getenv(variable) ? atol(getenv(variable)) : 0; };
  if (!NOISY.count(name)) return 0;
  if (number("CUDA_EMULATOR_NOISE") && !at::globalContext().deterministicAlgorithms()) return std::random_device()();
  return number("CUDA_EMULATOR_ALGORITHM");
}

// Moves 32-bit numbers by a few units in the last place, and 3% of the 16-bit numbers by one unit.
void add_noise(const Tensor& t, uint64_t seed) {
  if (!t.is_floating_point()) return;
  double deviation = t.itemsize() == 8 ? 0x1p-51 : t.itemsize() == 4 ? 0x1p-22 : 0.15 * 0x1p-10;
  if (t.scalar_type() == at::kBFloat16) deviation = 0.15 * 0x1p-7;
  Tensor noise = at::randn(t.sizes(), at::detail::createCPUGenerator(seed), at::kDouble);
  t.copy_(noise.mul_(deviation).add_(1).mul_(t));
}

void kernel(const c10::OperatorHandle& op, Stack* stack) {
  auto& schema = op.schema();
  std::string name = name_of(op);
  Stack arguments = torch::jit::pop(*stack, schema.arguments().size());
  auto inputs = tensors_of(arguments);
  c10::Device device(at::kCUDA);
  for (auto& value : arguments)
    if (value.isDevice()) device = value.toDevice();
  for (auto& t : inputs)
    if (t.is_cuda()) {
      device = t.device();
      break;
    }
  for (auto& value : arguments)
    for (auto& t : tensors_of({value})) {
      if (t.device() == device) continue;
      if (name == "copy_")
        return torch::jit::push(*stack, at::native::copy_(inputs[0], inputs[1], arguments[2].toBool()));
      if (name.starts_with("_foreach_")) {  // The CPU version is a loop over the tensors.
        stack->insert(stack->end(), arguments.begin(), arguments.end());
        return op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), stack);
      }
      TORCH_CHECK(t.is_cpu() && (value.isTensor() ? t.dim() == 0 : CPU_INDICES.count(name)), name,
                  " needs its tensors on the same device, but got ", device, " and ", t.device());
    }
  c10::cuda::CUDAGuard on_device(device);
  c10::impl::ExcludeDispatchKeyGuard plain(c10::autograd_dispatch_keyset_with_ADInplaceOrView |
                                           c10::autocast_dispatch_keyset);
  auto stream = c10::cuda::getCurrentCUDAStream();
  emu::load(c10::toString(op.operator_name()));
  auto generator = schema.argumentIndexWithName("generator");
  uint64_t seed = generator ? draw_seed(arguments[*generator], device) : 0;

  bool needs_values = op.hasTag(at::Tag::dynamic_output_shape) || op.hasTag(at::Tag::data_dependent_output);
  if (name == "index")
    needs_values = std::any_of(inputs.begin() + 1, inputs.end(), [](auto& t) { return t.itemsize() == 1; });
  // If the kernel rejects zeros, the trial is repeated with the real values.
  Stack trial, results;
  for (;; needs_values = true) {
    if (needs_values) stream.synchronize();
    trial = map_stack(arguments, [&](const Tensor& t) { return stand_in(t, needs_values); });
    try {
      results = run_on_cpu(op, trial, seed);
      break;
    } catch (const std::exception&) {
      if (needs_values) throw;
    }
  }
  auto stand_ins = tensors_of(trial);
  for (size_t i = 0; i < inputs.size(); i++)
    if (inputs[i].sizes() != stand_ins[i].sizes()) inputs[i].resize_(stand_ins[i].sizes());
  results = map_stack(results, [&](const Tensor& t) {
    for (size_t i = 0; i < inputs.size(); i++)
      if (t.is_same(stand_ins[i])) return inputs[i];
    return at::empty_strided(t.sizes(), t.strides(), t.options().device(device));
  });

  uint64_t noise = noise_seed(name);
  C10_CUDA_CHECK(emu::launch(
      stream, [op, seed, noise, in = map_stack(arguments, on_host), out = tensors_of(map_stack(results, on_host))] {
        c10::InferenceMode no_autograd;
        try {
          auto values = tensors_of(run_on_cpu(op, in, seed));
          for (size_t i = 0; i < out.size(); i++)
            if (out[i].data_ptr() != values[i].data_ptr()) out[i].copy_(values[i]);
          for (size_t i = 0; noise && i < out.size(); i++) add_noise(out[i], noise + i);
        } catch (const std::exception& error) {
          fprintf(stderr, "CUDA EMULATOR: %s failed on the device: %.300s\n", name_of(op).c_str(), error.what());
          emu_fail(cudaErrorAssert);
        }
      }));
  stack->insert(stack->end(), results.begin(), results.end());
}

// The CPU version would draw from the CPU's generator.
std::tuple<Tensor, Tensor> dropout(const Tensor& input, double p, std::optional<bool> train) {
  double keep = train.value_or(true) ? 1 - p : 1;
  Tensor mask = at::empty_like(input, at::kBool).bernoulli_(keep);
  return {input.mul(mask).mul_(keep ? 1 / keep : 0), mask};
}
}  // namespace

extern "C" void emu_busy(long microseconds) {
  emu::launch(c10::cuda::getCurrentCUDAStream(),
              [=] { std::this_thread::sleep_for(std::chrono::microseconds(microseconds)); });
}

extern "C" void emu_replace_kernels() {
  struct : c10::WarningHandler {
    void process(const c10::Warning&) override {}
  } silence;
  c10::WarningUtils::WarningHandlerGuard guard(&silence);
  auto library = new torch::Library(torch::Library::IMPL, "aten", DispatchKey::CUDA, __FILE__, __LINE__);
  for (auto& full : c10::Dispatcher::singleton().getAllOpNames()) {
    auto op = c10::Dispatcher::singleton().findSchema(full);
    if (!op || !full.name.starts_with("aten::") || REAL.count(name_of(*op))) continue;
    auto& returns = op->schema().returns();
    if (!returns.empty() && returns[0].alias_info() && !returns[0].alias_info()->isWrite()) continue;
    if (op->hasKernelForDispatchKey(DispatchKey::CUDA) ||
        (COMPOSITES.count(name_of(*op)) && full.overload_name.empty()))
      library->impl(c10::toString(full).c_str(), torch::CppFunction::makeFromBoxedFunction<kernel>());
  }
  library->impl("native_dropout", dropout);
  auto& context = at::globalContext();  // These kernels have no CPU versions.
  context.setUserEnabledCuDNN(false);
  context.setSDPUseFlash(false);
  context.setSDPUseMemEfficient(false);
  context.setSDPUseCuDNN(false);
}
