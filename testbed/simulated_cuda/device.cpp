// Registers the device type `cuda`: its allocators, its guard and its hooks. In a CUDA build, they replace torch's own.
// torch then gives it a dispatch key, autocast and an autograd thread. The kernels are registered from Python.
#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <sys/mman.h>
#include <torch/library.h>
#include <unistd.h>

#include <cstring>
#include <mutex>
#include <unordered_map>

extern "C" {

// Python reads and writes these through ctypes.
int64_t simulated_allocated = 0;
int64_t simulated_peak = 0;
int64_t simulated_capacity = 0;
int64_t simulated_has_values = 1;

// Sets private memory to zero. Whole pages go back to the system, so they cost nothing until they are written.
void simulated_clear(char* data, size_t size) {
  const size_t page = getpagesize();
  const size_t head = std::min(size, -reinterpret_cast<uintptr_t>(data) % page);
  const size_t body = (size - head) / page * page;
  std::memset(data, 0, head);
  madvise(data + head, body, MADV_DONTNEED);
  std::memset(data + head + body, 0, size - head - body);
}
}

namespace {

const c10::Device kGpu(c10::kCUDA, 0);
constexpr size_t kAlignment = 512;  // As in torch's caching allocator.
constexpr size_t kMinMappedBytes = 1 << 16;

// Host memory that stands for the device's memory, or for pinned memory.
template <bool kIsDevice>
class SimulatedAllocator final : public c10::Allocator {
 public:
  c10::DataPtr allocate(size_t requested) override {
    const c10::Device device = kIsDevice ? kGpu : c10::Device(c10::kCPU);
    if (requested == 0) {
      return {nullptr, device};
    }
    const size_t size = (requested + kAlignment - 1) / kAlignment * kAlignment;
    std::lock_guard lock(mutex_);
    if (kIsDevice) {
      TORCH_CHECK_WITH(OutOfMemoryError, simulated_allocated + static_cast<int64_t>(size) <= simulated_capacity,
                       "CUDA out of memory. Tried to allocate ", size, " bytes, with ", simulated_allocated, " of ",
                       simulated_capacity, " in use.");
      simulated_allocated += size;
      simulated_peak = std::max(simulated_peak, simulated_allocated);
    }
    void* data = reserve(size);
    sizes_[data] = size;
    return {data, data, release, device};
  }

  void copy_data(void* target, const void* source, size_t size) const override { std::memcpy(target, source, size); }

  static bool owns(const void* data) {
    std::lock_guard lock(mutex_);
    return sizes_.contains(data);
  }

 private:
  // With values, new memory holds NaN, so that a read before the first write shows. Without, it holds zeros.
  static void* reserve(size_t size) {
    const bool is_mapped = size >= kMinMappedBytes;
    // Linux counts shared memory separately, so `lab.bench.memory` can tell the device's memory from the host's.
    const int sharing = kIsDevice && std::getenv("SIMULATED_CUDA_IN_SHMEM") ? MAP_SHARED : MAP_PRIVATE;
    void* data = is_mapped
                     ? mmap(nullptr, size, PROT_READ | PROT_WRITE, sharing | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0)
                     : std::aligned_alloc(kAlignment, size);
    TORCH_CHECK(data != MAP_FAILED && data != nullptr, "The host cannot provide ", size, " bytes.");
    if (simulated_has_values || !is_mapped) {
      std::memset(data, simulated_has_values ? 0xFF : 0, size);
    }
    return data;
  }

  static void release(void* data) {
    std::lock_guard lock(mutex_);
    const size_t size = sizes_.extract(data).mapped();
    if (kIsDevice) {
      simulated_allocated -= size;
    }
    if (size >= kMinMappedBytes) {
      munmap(data, size);
    } else {
      std::free(data);
    }
  }

  static inline std::mutex mutex_;
  // It is never destroyed, because tensors may outlive this library's static objects.
  static inline auto& sizes_ = *new std::unordered_map<const void*, size_t>;
};

SimulatedAllocator<true> device_memory;
SimulatedAllocator<false> pinned_memory;

// torch's C++ sees one device with one stream. Side streams exist only in Python.
struct Guard final : c10::impl::NoOpDeviceGuardImpl<c10::kCUDA> {
  c10::Device getDevice() const override { return kGpu; }
  c10::Device exchangeDevice(c10::Device) const override { return kGpu; }
  c10::Stream getDefaultStream(c10::Device) const override { return c10::Stream(c10::Stream::DEFAULT, kGpu); }
  c10::Stream getStream(c10::Device) const noexcept override { return getDefaultStream(kGpu); }
  c10::Stream exchangeStream(c10::Stream) const noexcept override { return getDefaultStream(kGpu); }
  void record(void**, const c10::Stream&, c10::DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
};

at::Tensor empty(c10::IntArrayRef size, std::optional<c10::ScalarType> dtype, std::optional<c10::Layout>,
                 std::optional<c10::Device>, std::optional<bool>, std::optional<c10::MemoryFormat> format) {
  const c10::DispatchKeySet keys(c10::DispatchKey::CUDA);
  return at::detail::empty_generic(size, &device_memory, keys, c10::dtype_or_default(dtype), format);
}

at::Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<c10::ScalarType> dtype,
                         std::optional<c10::Layout>, std::optional<c10::Device>, std::optional<bool>) {
  const c10::DispatchKeySet keys(c10::DispatchKey::CUDA);
  return at::detail::empty_strided_generic(size, stride, &device_memory, keys, c10::dtype_or_default(dtype));
}

// Returns a CPU tensor over the memory of a device tensor, which must outlive it.
at::Tensor host_view(const at::Tensor& tensor) {
  c10::DataPtr data(tensor.storage().mutable_data(), c10::Device(c10::kCPU));
  c10::Storage storage({}, tensor.storage().nbytes(), std::move(data));
  const c10::DispatchKeySet keys(c10::DispatchKey::CPU);
  auto view = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), keys, tensor.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
  return view;
}

// Replacing the real kernels is this library's purpose, and torch has no way to say so. It warns once in a process.
struct ExpectOverrides final : c10::WarningHandler {
  void process(const c10::Warning& warning) override {
    if (warning.msg().find("Overriding a previously registered kernel") == std::string::npos) {
      c10::WarningHandler::process(warning);
    }
  }
};

}  // namespace

namespace c10 {
// The real allocator has priority 0.
static const bool is_allocator_set = (SetAllocator(kCUDA, &device_memory, /*priority=*/1), true);
C10_REGISTER_GUARD_IMPL(CUDA, Guard)
}  // namespace c10

namespace at {
struct SimulatedHooks final : CUDAHooksInterface {
  explicit SimulatedHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return 1; }
  DeviceIndex getCurrentDevice() const override { return 0; }
  Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
  bool isPinnedPtr(const void* data) const override { return pinned_memory.owns(data); }
};
C10_REGISTER_CLASS_WITH_PRIORITY(CUDAHooksRegistry, CUDAHooks, c10::REGISTRY_PREFERRED, SimulatedHooks)
}  // namespace at

TORCH_LIBRARY(simulated_cuda, library) { library.def("host_view(Tensor tensor) -> Tensor"); }
TORCH_LIBRARY_IMPL(simulated_cuda, CUDA, library) { library.impl("host_view", host_view); }
TORCH_LIBRARY_IMPL(simulated_cuda, Autograd, library) {
  library.impl("host_view", torch::CppFunction::makeFallthrough());
}
TORCH_LIBRARY_IMPL(aten, CUDA, library) {
  ExpectOverrides handler;
  c10::WarningUtils::WarningHandlerGuard guard(&handler);
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
}
