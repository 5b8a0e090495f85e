// A CUDA device that is simulated on the CPU, for a build of PyTorch without CUDA.
//
// PyTorch's dispatch key, allocator, device guard and hooks for "cuda" are empty in such a build, and open to any
// library. With what is registered here `torch.empty(3, device="cuda")` is a tensor whose operations are queued on
// streams. An operation runs as late as the waits allow: when somebody waits for it, and right before what was ordered
// behind it. So whoever forgot a wait finds the data of before.
#include "memory.h"

#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/ops/empty_strided.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

using namespace simulated;

namespace {

using at::Tensor;
using c10::DispatchKey;
using c10::DispatchKeySet;
using c10::IValue;
using torch::CppFunction;
using Stack = torch::jit::Stack;
constexpr auto CUDA = c10::DeviceType::CUDA;

int device_count() {
  int count = 0;
  cuDeviceGetCount(&count);
  return count;
}

// ---------------------------------------------------------------- PyTorch's slots for CUDA

struct Hooks final : at::CUDAHooksInterface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  c10::DeviceIndex deviceCount() const override { return device_count(); }
  int getNumGPUs() const override { return device_count(); }
  c10::DeviceIndex current_device() const override { return here; }
  c10::DeviceIndex getCurrentDevice() const override { return here; }
  void setCurrentDevice(c10::DeviceIndex device) const override { here = device; }
  c10::DeviceIndex exchangeDevice(c10::DeviceIndex device) const override { return std::exchange(here, int(device)); }
  c10::DeviceIndex maybeExchangeDevice(c10::DeviceIndex device) const override { return exchangeDevice(device); }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  bool isPinnedPtr(const void* data) const override { return is_pinned(data); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
  c10::Allocator* getCUDADeviceAllocator() const override { return &device_memory; }
};

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return CUDA; }
  c10::Device exchangeDevice(c10::Device device) const override {
    c10::Device before = getDevice();
    setDevice(device);
    return before;
  }
  c10::Device getDevice() const override { return {CUDA, c10::DeviceIndex(here)}; }
  void setDevice(c10::Device device) const override {
    if (device.index() >= 0)
      here = device.index();
  }
  void uncheckedSetDevice(c10::Device device) const noexcept override { setDevice(device); }
  c10::Stream getStream(c10::Device device) const override {
    int index = device.index() < 0 ? here : device.index();
    return c10::Stream(c10::Stream::UNSAFE, {CUDA, c10::DeviceIndex(index)}, stream_of(index));
  }
  c10::Stream exchangeStream(c10::Stream stream) const override {
    auto before = getStream(stream.device());
    current_stream[stream.device_index()] = stream.id();
    return before;
  }
  c10::DeviceIndex deviceCount() const noexcept override { return device_count(); }
};

C10_REGISTER_GUARD_IMPL(CUDA, Guard)

// ---------------------------------------------------------------- operations

// What is below CUDA in the order of dispatch: neither gradients nor views are of interest there.
struct Below {
  c10::impl::ExcludeDispatchKeyGuard guard{
      c10::autograd_dispatch_keyset | DispatchKeySet(DispatchKey::ADInplaceOrView)};
};

// The same memory as a tensor of the host, for when an operation runs. It does not keep the memory.
Tensor on_host(const Tensor& tensor) {
  if (!tensor.defined() || !tensor.is_cuda())
    return tensor;
  c10::DataPtr data(const_cast<void*>(tensor.storage().data()), c10::Device(c10::kCPU));
  c10::Storage storage(c10::Storage::use_byte_size_t(), tensor.storage().nbytes(), std::move(data), nullptr, false);
  auto result =
      at::detail::make_tensor<c10::TensorImpl>(std::move(storage), DispatchKeySet(DispatchKey::CPU), tensor.dtype());
  result.unsafeGetTensorImpl()->set_storage_offset(tensor.storage_offset());
  result.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides());
  result._set_conj(tensor.is_conj());
  result._set_neg(tensor.is_neg());
  return result;
}

Tensor without_memory(const Tensor& tensor) {
  if (!tensor.defined())
    return tensor;
  return at::empty_strided(tensor.sizes(), tensor.strides(), tensor.options().device(at::kMeta).pinned_memory(false));
}

Tensor like(const Tensor& tensor) {
  if (!tensor.defined())
    return tensor;
  return at::empty_strided(tensor.sizes(), tensor.strides(), tensor.options().device(CUDA, here));
}

template <typename Change>
IValue changed(const IValue& value, const Change& change) {
  if (value.isTensor())
    return change(value.toTensor());
  if (value.isTensorList()) {
    c10::List<Tensor> list;
    for (const Tensor& each : value.toTensorVector())
      list.push_back(change(each));
    return list;
  }
  if (value.isOptionalTensorList()) {
    c10::List<std::optional<Tensor>> list;
    for (const IValue& each : value.toListRef())
      list.push_back(each.isNone() ? std::optional<Tensor>() : std::optional<Tensor>(change(each.toTensor())));
    return list;
  }
  return value;
}

std::vector<Tensor> tensors(const IValue& value) {
  std::vector<Tensor> found;
  if (value.isTensor() && value.toTensor().defined())
    found.push_back(value.toTensor());
  if (value.isList())
    for (const IValue& each : value.toListRef())
      for (auto& tensor : tensors(each))
        found.push_back(tensor);
  return found;
}

Span span_of(const Tensor& tensor, bool write) {
  auto memory = reinterpret_cast<uintptr_t>(tensor.storage().data());
  auto begin = memory + tensor.storage_offset() * tensor.element_size();
  size_t last = 0;
  for (int64_t at = 0; at < tensor.dim(); ++at) {
    if (!tensor.size(at))
      return {memory, begin, begin, write};
    last += (tensor.size(at) - 1) * tensor.stride(at);
  }
  return {memory, begin, begin + (last + 1) * tensor.element_size(), write};
}

// The rows that an operation touches of its first argument, where another one names them. Empty: all of it.
std::vector<Span> rows(const std::string& name, const Stack& args, bool write) {
  static const std::map<std::string, int> index_at{
      {"aten::index_select", 2}, {"aten::index_copy_", 2}, {"aten::index_fill_", 2}, {"aten::index_add_", 2},
      {"aten::index", 1},        {"aten::index_put_", 1},  {"aten::_index_put_impl_", 1}};
  auto found = index_at.find(name);
  if (found == index_at.end() || (found->second == 2 && args[1].toInt() != 0))
    return {};
  const IValue& given = args[found->second];
  if (given.isList() && (given.toListRef().empty() || given.toListRef()[0].isNone()))
    return {};
  Tensor index = tensors(given)[0];
  if (index.scalar_type() != at::kLong && index.scalar_type() != at::kInt)
    return {};
  const Tensor& base = args[0].toTensor();
  Span whole = span_of(base, write);
  if (!index.numel())
    return {{whole.memory, whole.begin, whole.begin, write}};
  index = index.to(at::kLong).contiguous();
  std::set<int64_t> numbers(index.data_ptr<int64_t>(), index.data_ptr<int64_t>() + index.numel());
  size_t row = base.stride(0) * base.element_size();
  std::vector<Span> spans;
  for (int64_t number : numbers) {
    auto begin = whole.begin + (number < 0 ? number + base.size(0) : number) * row;
    if (!spans.empty() && spans.back().end == begin)
      spans.back().end += row;
    else
      spans.push_back({whole.memory, begin, begin + row, write});
  }
  return spans;
}

// Operations for which the host waits on CUDA too, because it needs a value to go on.
bool waits(const std::string& name, const Stack& args) {
  static const std::set<std::string> names{
      "aten::_local_scalar_dense", "aten::nonzero",           "aten::masked_select",      "aten::equal", "aten::_unique2",
      "aten::unique_dim",          "aten::unique_consecutive", "aten::_fused_sdp_choice", "aten::bincount"};
  if (names.count(name))
    return true;
  if (name == "aten::index")
    for (auto& index : tensors(args[1]))
      if (index.scalar_type() == at::kBool || index.scalar_type() == at::kByte)
        return true;
  return false;
}

// An operation with its arguments as they are when it is queued.
struct Call {
  c10::OperatorHandle op;
  Stack args; // on the host
  std::vector<bool> written, on_device; // by argument

  Stack operator()() const {
    Below below;
    Stack values = args;
    op.callBoxed(&values);
    return values;
  }

  std::vector<Span> touches() const {
    std::vector<Span> spans;
    for (size_t at = 0; at < args.size(); ++at) {
      if (!on_device[at])
        continue;
      auto some = at ? std::vector<Span>() : rows(op.schema().name(), args, written[0]);
      if (some.empty())
        for (auto& tensor : tensors(args[at]))
          some.push_back(span_of(tensor, written[at]));
      spans.insert(spans.end(), some.begin(), some.end());
    }
    return spans;
  }
};

// Every operation but those below.
void queue(const c10::OperatorHandle& op, DispatchKeySet, Stack* stack) {
  Below below;
  const auto& schema = op.schema();
  size_t count = schema.arguments().size();
  Stack args(stack->end() - count, stack->end());
  stack->erase(stack->end() - count, stack->end());
  Call call{op, {}, {}, {}};
  bool in_place = true; // it returns what it was given
  for (auto& result : schema.returns())
    in_place &= result.alias_info() && result.alias_info()->isWrite();
  bool grows = false; // an empty tensor was given for the result
  for (size_t at = 0; at < count; ++at) {
    auto* alias = schema.arguments()[at].alias_info();
    bool written = alias && alias->isWrite(), on_device = false;
    for (auto& tensor : tensors(args[at])) {
      on_device |= tensor.is_cuda();
      grows |= written && !tensor.numel();
    }
    call.written.push_back(written);
    call.on_device.push_back(on_device);
    // The host may change what it has given, once this returns.
    call.args.push_back(args[at].isDevice() ? IValue(c10::Device(c10::kCPU)) : changed(args[at], [&](const Tensor& each) {
      return !each.defined() || each.is_cuda() || written ? on_host(each) : each.clone();
    }));
  }
  c10::OptionalDeviceGuard guard;
  for (auto& value : args)
    for (auto& tensor : tensors(value))
      if (tensor.is_cuda())
        guard.reset_device(tensor.device());
  int stream = stream_of(here);
  bool now = waits(schema.name(), args);
  Stack shapes;
  if (!now && (!in_place || grows)) {
    for (auto& value : args)
      shapes.push_back(value.isDevice() ? IValue(c10::Device(c10::kMeta)) : changed(value, without_memory));
    Stack given = shapes;
    try {
      op.callBoxed(&shapes);
    } catch (const c10::NotImplementedError&) {
      now = true;
    }
    for (auto& value : shapes)
      now |= !value.isTensor() && !value.isTensorList();
    for (size_t at = 0; at < count; ++at)
      if (!now && in_place && call.written[at] && args[at].isTensor()) {
        args[at].toTensor().resize_(given[at].toTensor().sizes());
        call.args[at] = on_host(args[at].toTensor());
      }
  }
  Lines from = lines();
  if (now) {
    Stack results;
    {
      Locked locked;
      issue(stream, {schema.name(), from, [&] { results = call(); }, [&] { return call.touches(); }});
      wait_for_stream(stream);
    }
    if (!in_place)
      for (auto& value : results)
        stack->push_back(changed(value, [](const Tensor& each) {
          Tensor result = like(each);
          if (each.defined())
            on_host(result).copy_(each);
          return result;
        }));
  } else if (in_place) {
    Locked locked;
    issue(stream, {schema.name(), from, [call] { call(); }, [call] { return call.touches(); }});
  } else {
    std::vector<Tensor> results;
    for (auto& value : shapes) {
      stack->push_back(changed(value, like));
      for (auto& each : tensors(stack->back()))
        results.push_back(on_host(each));
    }
    auto run = [call, results] {
      size_t at = 0;
      for (auto& value : call())
        for (auto& each : tensors(value))
          Tensor(results[at++]).copy_(each);
    };
    auto touches = [call, results] {
      auto spans = call.touches();
      for (auto& each : results)
        spans.push_back(span_of(each, true));
      return spans;
    };
    Locked locked;
    issue(stream, {schema.name(), from, run, touches});
  }
  if (in_place && !schema.returns().empty())
    for (size_t at = 0; at < count; ++at)
      if (call.written[at])
        stack->push_back(args[at]);
}

// Operations that change no data. Those of the CPU look at shapes only.
void as_on_cpu(const c10::OperatorHandle& op, DispatchKeySet, Stack* stack) {
  op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
}

void resize(const c10::OperatorHandle& op, DispatchKeySet keys, Stack* stack) {
  Tensor tensor = (*stack)[stack->size() - 3].toTensor();
  c10::DeviceGuard guard(tensor.device());
  if (tensor.storage().nbytes()) { // what is there is copied at once
    Locked locked;
    wait_for_stream(stream_of(here));
  }
  as_on_cpu(op, keys, stack);
}

void copy(const c10::OperatorHandle&, DispatchKeySet, Stack* stack) {
  Below below;
  bool non_blocking = torch::jit::pop(*stack).toBool();
  Tensor source = torch::jit::pop(*stack).toTensor(), target = stack->back().toTensor();
  if (!target.numel())
    return;
  Tensor from = on_host(source), to = on_host(target);
  bool now = !non_blocking && !(source.is_cuda() && target.is_cuda());
  if (!source.is_cuda() && !(non_blocking && is_pinned(source.storage().data())))
    from = source.clone(); // the driver takes pageable memory along before it returns
  if (!target.is_cuda() && !is_pinned(target.storage().data()))
    now = true;
  auto touches = [from, to, reads = source.is_cuda(), writes = target.is_cuda()] {
    std::vector<Span> spans;
    if (reads)
      spans.push_back(span_of(from, false));
    if (writes)
      spans.push_back(span_of(to, true));
    return spans;
  };
  auto run = [from, to] {
    Below below;
    Tensor(to).copy_(from);
  };
  int stream = stream_of((target.is_cuda() ? target : source).device().index());
  Lines asked = lines();
  Locked locked;
  issue(stream, {"aten::copy_", asked, run, touches});
  if (now)
    wait_for_stream(stream);
}

void empty(const c10::OperatorHandle& op, DispatchKeySet, Stack* stack) {
  bool strided = op.schema().name() == "aten::empty_strided";
  Stack args(stack->end() - 6, stack->end());
  stack->erase(stack->end() - 6, stack->end());
  auto dtype = c10::dtype_or_default(args[strided ? 2 : 1].toOptional<at::ScalarType>());
  c10::DeviceGuard guard(args[strided ? 4 : 3].toDevice());
  auto size = args[0].toIntVector();
  DispatchKeySet keys(DispatchKey::CUDA);
  if (strided)
    stack->push_back(Tensor(at::detail::empty_strided_generic(size, args[1].toIntVector(), &device_memory, keys, dtype)));
  else
    stack->push_back(Tensor(
        at::detail::empty_generic(size, &device_memory, keys, dtype, args[5].toOptional<at::MemoryFormat>())));
}

void record_stream(const c10::OperatorHandle&, DispatchKeySet, Stack* stack) {
  int stream = torch::jit::pop(*stack).toStream().id();
  Tensor tensor = torch::jit::pop(*stack).toTensor();
  Locked locked;
  auto found = blocks.find(reinterpret_cast<uintptr_t>(tensor.storage().data()));
  if (found != blocks.end() && found->second.stream != stream)
    found->second.also.insert(stream);
}

TORCH_LIBRARY_IMPL(_, CUDA, library) {
  library.fallback(CppFunction::makeFromBoxedFunction<&queue>());
}

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
  for (auto* name : {"as_strided", "view", "view.dtype", "unfold", "_reshape_alias", "set_.source_Storage",
                     "set_.source_Storage_storage_offset", "set_.source_Tensor"})
    library.impl(name, CppFunction::makeFromBoxedFunction<&as_on_cpu>());
  // Otherwise they are taken apart before they come here.
  for (auto* name : {"scaled_dot_product_attention", "_scaled_dot_product_attention_math"})
    library.impl(name, CppFunction::makeFromBoxedFunction<&queue>());
  library.impl("empty.memory_format", CppFunction::makeFromBoxedFunction<&empty>());
  library.impl("empty_strided", CppFunction::makeFromBoxedFunction<&empty>());
  library.impl("resize_", CppFunction::makeFromBoxedFunction<&resize>());
  library.impl("copy_", CppFunction::makeFromBoxedFunction<&copy>());
  library.impl("record_stream", CppFunction::makeFromBoxedFunction<&record_stream>());
}

std::string last_error;

// An operation that fails does so when it runs, and whoever waits for it then is told.
template <typename Wait>
int told(const Wait& wait) {
  Locked locked;
  try {
    return wait();
  } catch (const std::exception& error) {
    last_error = error.what();
    return -1;
  }
}

} // namespace

// ---------------------------------------------------------------- for simulated_gpu.py

extern "C" {

void install() {
  c10::SetAllocator(CUDA, &device_memory, 1);
  // PyTorch has made its own object by now, which knows of no device. Ours has no members either, and takes its place.
  static_assert(sizeof(Hooks) == sizeof(at::CUDAHooksInterface));
  new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Hooks();
}

const char* what_failed() { return last_error.c_str(); }
int get_device() { return here; }
int set_device(int device) { return std::exchange(here, device); }
int get_stream(int device) { return stream_of(device); }
void set_stream(int stream) { current_stream[stream / PER_DEVICE] = stream; }

int new_stream(int device) {
  Locked locked;
  int stream = device * PER_DEVICE + 1;
  while (queues.count(stream))
    ++stream;
  queues[stream];
  return stream;
}

// An event is what had been queued when it was recorded.
Clock* new_event() { return new Clock; }
void free_event(Clock* event) { delete event; }

void record_event(Clock* event, int stream) {
  Locked locked;
  join(queues[stream].clock, host);
  *event = queues[stream].clock;
}

void order_behind(Clock* event, int stream) {
  Locked locked;
  join(queues[stream].clock, *event);
}

int wait_for_event(Clock* event) {
  return told([&] { return wait_for(*event), 0; });
}

int event_is_over(Clock* event) {
  return told([&] { return done(*event); });
}

int wait_for_all(int stream) {
  return told([&] { return wait_for_stream(stream), 0; });
}

int stream_is_idle(int stream) {
  return told([&] {
    auto& queue = queues[stream];
    // Memory that is used again is nothing that a device does.
    while (!queue.waiting.empty() && queue.waiting.front().name == REUSE)
      run_until(stream, queue.done + 1);
    return done(queue.clock);
  });
}

int wait_for_device(int device) {
  return told([&] {
    for (auto& [stream, queue] : queues)
      if (stream / PER_DEVICE == device)
        wait_for(queue.clock);
    return 0;
  });
}

void sleep_on_device() {
  Lines from = lines();
  Locked locked;
  issue(stream_of(here), {"sleep", from, {}, {}});
}

size_t shareable_bytes(int device); // of the driver

size_t free_memory(int device) {
  size_t shareable = shareable_bytes(device);
  Locked locked;
  return CAPACITY - std::min(CAPACITY, used[device] + shareable);
}

size_t all_memory() { return CAPACITY; }

uint64_t operations_checked() { return checked; }

// What nothing orders, with the lines of both sides; empty if all is in order.
const char* unordered() {
  static std::string all;
  Locked locked;
  all.clear();
  for (auto& finding : findings)
    all += finding + "\n";
  return all.c_str();
}

void forget_unordered() {
  Locked locked;
  findings.clear();
}

} // extern "C"
