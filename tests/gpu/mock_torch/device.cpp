// Registers a CUDA backend in a CPU-only PyTorch. Tensors have the device "cuda:N" and live in host
// memory, and each operator runs its CPU kernel at once. Autocast, autograd's device threads,
// DLPack and all Python code of PyTorch are the real ones.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <torch/library.h>

#include <cstring>
#include <set>

#include "order.h"

using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::DispatchKey;
using c10::Stream;
constexpr auto CUDA = c10::DeviceType::CUDA;
constexpr int MOST = 8;

namespace {
int count = 4;
bool opened[MOST];
std::atomic<long> used, peak, limit{1L << 40}, launches, to_host, to_device, next_stream{1 << 24};
c10::GeneratorImpl* generators[MOST];
void (*on_wait)(const char*);
void (*on_race)();
std::atomic<void (*)(bool)> on_launch;  // completes the NCCL calls that this stream or any waits for
// As in CUDA 12 builds: leaving a guard does not open a GPU, it only remembers the index.
thread_local int driver = 0, deferred = -1;
thread_local long streams[MOST];

int current() { return deferred >= 0 ? deferred : driver; }
void select(int index) {
  TORCH_CHECK(index >= 0 && index < count, "CUDA error: invalid device ordinal");
  deferred = -1;
  if (driver != index) opened[driver = index] = true;
}
void select_lazily(int index) {
  if (opened[index])
    select(index);
  else
    deferred = index;
}
void catch_up(bool all_streams) {
  if (auto callback = on_launch.load()) callback(all_streams);
}
void waited(const char* why) {
  if (on_wait) on_wait(why);
}

long key_of(const Stream& stream) { return stream.id() * 16 + stream.device_index(); }
long stream_of(int device) { return streams[device] * 16 + device; }

// Shows one operator to the race checker, from before its kernel runs until after it.
struct Launch {
  long stream = stream_of(current());
  long other;  // a copy between two GPUs orders their streams in both directions
  bool blocks_host;
  Launch(const std::string& name, int target, bool blocks)
      : other(target < 0 ? stream : stream_of(target)), blocks_host(blocks) {
    if (other != stream) order_wait(stream, order_record(other));
    order_begin(name.c_str(), stream);
  }
  void uses(const Tensor& t, bool writes) {
    const auto* impl = t.unsafeGetTensorImpl();
    if (!impl->has_storage() || !impl->numel() || !impl->storage().data()) return;
    auto* start = static_cast<const char*>(impl->data());
    const int64_t *sizes = impl->sizes().data(), *strides = impl->strides().data();
    long extent = 1;
    for (int axis = impl->dim(); axis--;) extent += (sizes[axis] - 1) * strides[axis];
    order_access(start, extent * impl->itemsize(), writes);
    blocks_host |= writes && impl->is_cpu() && !order_is_pinned(start);
  }
  ~Launch() {
    if (order_end() && on_race) on_race();
    if (other != stream) order_wait(other, order_record(stream));
    if (blocks_host) order_wait(HOST, order_record(stream));
  }
};

struct Pinned : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    void* start = order_allocate_pinned(size);
    return {start, start, order_released, c10::kCPU};
  }
  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }
} pinned;

struct Memory : c10::Allocator {
  static void release(void* data) {
    if (!data) return;
    char* start = static_cast<char*>(data) - 256;
    order_released(data);
    used -= *reinterpret_cast<long*>(start);
    free(start);
  }
  c10::DataPtr allocate(size_t size) override {
    int index = current();
    opened[index] = true;
    if (!size) return {nullptr, nullptr, release, Device(CUDA, index)};
    TORCH_CHECK_WITH(OutOfMemoryError, used + long(size) <= limit,
                     "CUDA out of memory. Tried to allocate ", size);
    char* start = static_cast<char*>(aligned_alloc(256, (size + 511) / 256 * 256));
    *reinterpret_cast<long*>(start) = size;
    order_allocated(start + 256, size, stream_of(index));
    peak = std::max<long>(peak, used += size);
    return {start + 256, start + 256, release, Device(CUDA, index)};
  }
  c10::DeleterFnPtr raw_deleter() const override { return release; }
  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }
} memory;

struct Guard : c10::impl::DeviceGuardImplInterface {
  static Stream make(Device device, long id) {
    return Stream(Stream::UNSAFE, Device(CUDA, device.has_index() ? device.index() : current()),
                  id);
  }
  c10::DeviceType type() const override { return CUDA; }
  Device getDevice() const override { return Device(CUDA, current()); }
  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    select(device.index());
    return before;
  }
  void setDevice(Device device) const override { select(device.index()); }
  void uncheckedSetDevice(Device device) const noexcept override { select_lazily(device.index()); }
  Stream getStream(Device d) const override {
    return make(d, streams[d.has_index() ? d.index() : current()]);
  }
  Stream getDefaultStream(Device d) const override { return make(d, 0); }
  Stream getStreamFromGlobalPool(Device d, bool) const override { return getNewStream(d, 0); }
  Stream getNewStream(Device d, int) const override { return make(d, 1 + next_stream++ % 32); }
  Stream exchangeStream(Stream stream) const override {
    return make(stream.device(), std::exchange(streams[stream.device_index()], stream.id()));
  }
  void record(void** event, const Stream& stream, DeviceIndex, c10::EventFlag) const override {
    *event = reinterpret_cast<void*>(order_record(key_of(stream)));
  }
  void block(void* event, const Stream& stream) const override {
    order_wait(key_of(stream), reinterpret_cast<long>(event));
    catch_up(true);
  }
  void recordDataPtrOnStream(const c10::DataPtr& data, const Stream& stream) const override {
    order_record_stream(data.get(), key_of(stream));
  }
  bool queryEvent(void*) const override { return true; }
  DeviceIndex deviceCount() const noexcept override { return count; }
  bool queryStream(const Stream&) const override { return true; }
  void synchronizeStream(const Stream& stream) const override {
    order_wait(HOST, order_record(key_of(stream)));
    waited("stream.synchronize");
  }
  void synchronizeEvent(void* event) const override {
    order_wait(HOST, reinterpret_cast<long>(event));
    waited("event.synchronize");
  }
  void synchronizeDevice(DeviceIndex) const override {
    order_synchronize();
    waited("synchronize");
  }
};

Tensor on_host(const Tensor& t) {
  auto* keep = new c10::Storage(t.storage());
  c10::DataPtr data(
      keep->mutable_data(), keep, [](void* p) { delete static_cast<c10::Storage*>(p); }, c10::kCPU);
  TORCH_CHECK(keep->nbytes() || !t.numel(),
              "CUDA error: an illegal memory access (the storage is freed)");
  c10::Storage storage({}, keep->nbytes(), std::move(data), c10::GetCPUAllocator(), true);
  auto view = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(DispatchKey::CPU), t.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(t.sizes(), t.strides(), t.storage_offset());
  view._set_conj(t.is_conj());
  view._set_neg(t.is_neg());
  return view;
}

c10::Storage copied(const c10::Storage& source) {
  c10::Storage storage({}, source.nbytes(), memory.allocate(source.nbytes()), &memory, true);
  if (source.nbytes()) memcpy(storage.mutable_data(), source.data(), source.nbytes());
  return storage;
}

Tensor on_device(const Tensor& t) {
  auto made = at::detail::make_tensor<c10::TensorImpl>(
      copied(t.storage()), c10::DispatchKeySet(DispatchKey::CUDA), t.dtype());
  made.unsafeGetTensorImpl()->set_sizes_and_strides(t.sizes(), t.strides(), t.storage_offset());
  return made;
}

template <class F>
c10::IValue mapped(const c10::IValue& value, F&& change) {
  if (value.isTensor())
    return value.toTensor().defined() ? c10::IValue(change(value.toTensor())) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, mapped(list.get(i), change));
  return list;
}

const std::set<std::string> ANY_DEVICE = {"view",   "as_strided",   "_reshape_alias",
                                          "unfold", "view_as_real", "view_as_complex",
                                          "set_",   "is_set_to",    "resize_"};
const std::set<std::string> WAITING = {
    "_local_scalar_dense", "nonzero", "equal", "masked_select", "_unique2",
    "unique_dim",          "bincount"};

const std::set<std::string> FUSED_NORM = {"aten::batch_norm_stats", "aten::batch_norm_gather_stats_with_counts", "aten::batch_norm_elemt", "aten::batch_norm_backward_reduce", "aten::batch_norm_backward_elemt"};  // batch_norm.py

void run(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& schema = op.schema();
  const std::string name = schema.name().substr(schema.name().find("::") + 2);
  const size_t first = stack->size() - schema.arguments().size();
  const c10::DispatchKeySet cpu(DispatchKey::CPU);
  if (name == "record_stream") {
    const void* data = (*stack)[first].toTensor().storage().data();
    order_record_stream(data, key_of(stack->back().toStream()));
    return stack->resize(first);
  }
  int index = -1;
  bool has_host = false;
  for (size_t i = first; i < stack->size(); i++) {
    auto& value = (*stack)[i];
    if (value.isDevice() && value.toDevice().is_cuda()) {
      index = value.toDevice().has_index() ? value.toDevice().index() : current();
      value = Device(c10::kCPU);
    }
    mapped(value, [&](const Tensor& t) {
      if (t.is_cuda()) {
        TORCH_CHECK(index < 0 || index == t.get_device() || name == "copy_",
                    "Expected all tensors to be on the same device, but found cuda:", index,
                    " and ", t.device());
        index = t.get_device();
      }
      has_host |= t.is_cpu() && (t.dim() || name == "copy_");
      if (name == "index" && i > first && t.scalar_type() == at::kBool) waited("boolean index");
      return t;
    });
  }
  c10::DeviceGuard guard(Device(CUDA, index < 0 ? current() : index));
  if (ANY_DEVICE.count(name)) return op.redispatchBoxed(cpu, stack);
  catch_up(false);
  if (name == "copy_" && has_host) {
    const Tensor& target = (*stack)[first].toTensor();
    (target.is_cpu() ? to_host : to_device) += target.nbytes();
    if (!(*stack)[first + 2].toBool() && target.numel())
      waited(target.is_cpu() ? "copy to host" : "copy to device");
  } else if (has_host && name != "index" && name.find("index_put") == std::string::npos) {
    TORCH_CHECK(false, "Expected all tensors to be on the same device, but found cuda:", index,
                " and cpu (", name, ")");
  }
  const bool is_waiting = WAITING.count(name), is_copy = name == "copy_";
  if (is_waiting) waited(name.c_str());
  if (name != "_local_scalar_dense") launches++;

  Launch launch(name, is_copy ? (*stack)[first].toTensor().get_device() : -1,
                is_waiting || (is_copy && has_host && !stack->back().toBool()));
  std::vector<std::pair<Tensor, Tensor>> pairs;
  for (size_t i = first; i < stack->size(); i++)
    (*stack)[i] = mapped((*stack)[i], [&](const Tensor& t) {
      auto* alias = schema.arguments()[i - first].alias_info();
      const bool is_written = alias && alias->isWrite();
      launch.uses(t, is_written);
      // CUDA's foreach kernels count their own changes, which the dispatcher does for others.
      if (is_written && !name.rfind("_foreach", 0) && !t.is_inference())
        t.unsafeGetTensorImpl()->bump_version();
      return t.is_cuda() ? pairs.emplace_back(t, on_host(t)).second : t;
    });
  {
    c10::impl::ExcludeDispatchKeyGuard below(c10::autograd_dispatch_keyset_with_ADInplaceOrView |
                                             c10::autocast_dispatch_keyset);
    auto* host = at::detail::getDefaultCPUGenerator().unsafeGetGeneratorImpl();
    auto swap = [&, is_random = op.hasTag(at::Tag::nondeterministic_seeded)] {
      if (!is_random) return;
      auto state = host->get_state();
      host->set_state(*generators[current()]->get_state());
      generators[current()]->set_state(*state);
    };
    swap();
    op.redispatchBoxed(cpu, stack);
    swap();
  }
  for (auto& [t, view] : pairs) {  // outputs that the kernel has resized
    if (view.storage().data() != t.storage().data())
      t.unsafeGetTensorImpl()->set_storage_keep_dtype(copied(view.storage()));
    if (view.sizes() != t.sizes())
      t.unsafeGetTensorImpl()->set_sizes_and_strides(view.sizes(), view.strides(),
                                                     view.storage_offset());
  }
  for (size_t i = first; i < stack->size(); i++)
    (*stack)[i] = mapped((*stack)[i], [&](const Tensor& result) {
      for (auto& [t, view] : pairs)
        if (view.is_same(result)) return t;
      if (is_copy) return result;
      Tensor output = on_device(result);
      launch.uses(output, true);
      return output;
    });
}

Device device_of(std::optional<Device> device) {
  return device && device->has_index() ? *device : Device(CUDA, current());
}
Tensor empty(c10::IntArrayRef size, std::optional<at::ScalarType> type, std::optional<at::Layout>,
             std::optional<Device> device, std::optional<bool>,
             std::optional<at::MemoryFormat> format) {
  c10::DeviceGuard guard(device_of(device));
  return Tensor(at::detail::empty_generic(size, &memory, c10::DispatchKeySet(DispatchKey::CUDA),
                                          c10::dtype_or_default(type), format));
}
Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride,
                     std::optional<at::ScalarType> type, std::optional<at::Layout>,
                     std::optional<Device> device, std::optional<bool>) {
  c10::DeviceGuard guard(device_of(device));
  return Tensor(at::detail::empty_strided_generic(
      size, stride, &memory, c10::DispatchKeySet(DispatchKey::CUDA), c10::dtype_or_default(type)));
}
}  // namespace

namespace at {
struct CUDAHooks : CUDAHooksInterface {
  CUDAHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(DeviceIndex index) const override { return opened[index]; }
  DeviceIndex current_device() const override { return current(); }
  DeviceIndex getCurrentDevice() const override { return current(); }
  DeviceIndex deviceCount() const override { return count; }
  int getNumGPUs() const override { return count; }
  Allocator* getPinnedMemoryAllocator() const override { return &pinned; }
  bool isPinnedPtr(const void* data) const override { return order_is_pinned(data); }
  Allocator* getCUDADeviceAllocator() const override { return &memory; }
};
REGISTER_CUDA_HOOKS(CUDAHooks);
}  // namespace at

extern "C" {
void emu_start(int devices) {
  count = devices;
  c10::impl::registerDeviceGuard(CUDA, new Guard);
  c10::SetAllocator(CUDA, &memory);
  auto* library =
      new torch::Library(torch::Library::IMPL, "aten", DispatchKey::CUDA, __FILE__, __LINE__);
  library->impl("empty.memory_format", empty);
  library->impl("empty_strided", empty_strided);
  const std::set<std::string> composite = {"aten::copy_", "aten::convolution",
                                           "aten::convolution_backward", "aten::record_stream"};
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const auto& name : dispatcher.getAllOpNames()) {
    auto op = dispatcher.findSchema(name);
    if (!op || name.name.rfind("aten::", 0) || op->hasKernelForDispatchKey(DispatchKey::CUDA))
      continue;
    bool is_whole = (composite.count(name.name) || !name.name.rfind("aten::_foreach", 0) || FUSED_NORM.count(name.name)) &&
                    name.overload_name.find("out") == std::string::npos;
    if (is_whole || op->hasKernelForDispatchKey(DispatchKey::CPU))
      library->impl(c10::toString(name).c_str(), torch::CppFunction::makeFromBoxedFunction<&run>());
  }
}
void emu_generator(int index, c10::GeneratorImpl* generator) { generators[index] = generator; }
void emu_defer(void (*callback)(bool)) { on_launch = callback; }
void emu_on_wait(void (*callback)(const char*)) { on_wait = callback; }
void emu_on_race(void (*callback)()) { on_race = callback; }
int emu_device() { return current(); }
void emu_select(int index) { select(index); }
void emu_select_lazily(int index) { select_lazily(index); }
int emu_driver_device() { return driver; }
void emu_driver_select(int index) { opened[driver = index] = true; }
int emu_opened(int index) { return opened[index]; }
long emu_stream(int index) { return streams[index]; }
void emu_set_stream(int index, long id) { streams[index] = id; }
long emu_counter(int which) {
  return which == 0   ? used
         : which == 1 ? peak
         : which == 2 ? launches
         : which == 3 ? to_host
                      : to_device;
}
void emu_reset_peak() { peak = used.load(); }
void emu_limit(long bytes) { limit = bytes; }
void* emu_allocate(long size) { return used + size > limit ? nullptr : memory.raw_allocate(size); }
void emu_free(void* data) { Memory::release(data); }
void emu_resize(c10::StorageImpl* storage, long size) {
  c10::DeviceGuard guard(storage->device());
  auto data = memory.allocate(size);
  if (size && storage->nbytes())
    memcpy(data.get(), storage->data(), std::min<long>(size, storage->nbytes()));
  storage->set_data_ptr_noswap(std::move(data));
  storage->set_nbytes(size);
}
}
