// Memory of the simulated device, and pinned memory of the host, as PyTorch's allocators for CUDA give it.
#pragma once

#include <c10/core/Allocator.h>
#include <c10/util/Exception.h>
#include <cuda.h>
#include <sys/mman.h>

#include <cstring>

#include "streams.h"

namespace simulated {

constexpr size_t CAPACITY = size_t(2) << 30; // of each device
constexpr size_t SEGMENT = size_t(32) << 20; // what is taken from the driver at once
constexpr size_t GRANULARITY = size_t(2) << 20;
constexpr int ALLOCATOR = PER_DEVICE - 1; // the last stream of a device, in which memory waits for other streams
const std::string REUSE = "the next one to get this memory";

struct Block {
  size_t size;
  int stream; // that allocated it, and may have its memory again at once
  std::set<int> also; // what `record_stream` named
};

inline thread_local int here = 0; // the current device
inline thread_local std::map<int, int> current_stream; // by device

inline std::map<uintptr_t, Block> blocks; // in use
inline std::map<std::pair<int, size_t>, std::vector<char*>> spare; // by stream and size
inline std::map<int, std::pair<char*, size_t>> segments; // by device: what is left of the last one
inline std::map<int, size_t> used; // by device
inline std::map<uintptr_t, size_t> pinned;

inline int stream_of(int device) {
  auto found = current_stream.find(device);
  return found == current_stream.end() ? device * PER_DEVICE : found->second;
}

inline void driver(CUresult result) {
  TORCH_CHECK(result == CUDA_SUCCESS, "the simulated driver says ", int(result));
}

inline char* from_driver(int device, size_t size) {
  CUmemAllocationProp what{};
  what.type = CU_MEM_ALLOCATION_TYPE_PINNED;
  what.location.type = CU_MEM_LOCATION_TYPE_DEVICE;
  what.location.id = device;
  CUmemAccessDesc access{};
  access.location = what.location;
  access.flags = CU_MEM_ACCESS_FLAGS_PROT_READWRITE;
  CUmemGenericAllocationHandle handle;
  CUdeviceptr address;
  driver(cuMemCreate(&handle, size, &what, 0));
  driver(cuMemAddressReserve(&address, size, 0, 0, 0));
  driver(cuMemMap(address, size, 0, handle, 0));
  driver(cuMemRelease(handle)); // the mapping keeps it
  driver(cuMemSetAccess(address, size, &access, 1));
  return reinterpret_cast<char*>(address);
}

inline char* never_used(int device, size_t size) {
  if (size > SEGMENT / 4)
    return from_driver(device, (size + GRANULARITY - 1) / GRANULARITY * GRANULARITY);
  auto& [next, left] = segments[device];
  if (size > left) {
    next = from_driver(device, SEGMENT);
    left = SEGMENT;
  }
  left -= size;
  return std::exchange(next, next + size);
}

// Somebody else may get this memory now. What he would write is written: bytes that are no number and no index.
inline void free_block(void* data) {
  Lines from = lines();
  Locked locked;
  auto found = blocks.extract(reinterpret_cast<uintptr_t>(data));
  if (found.empty())
    return;
  Block block = found.mapped();
  int device = block.stream / PER_DEVICE;
  auto overwrite = [=] { std::memset(data, 0xFF, block.size); };
  auto touches = [=, at = found.key()] { return std::vector<Span>{{at, at, at + block.size, true}}; };
  auto give_back = [=] {
    used[device] -= block.size;
    spare[{block.stream, block.size}].push_back(static_cast<char*>(data));
  };
  if (block.also.empty()) {
    issue(block.stream, {REUSE, from, overwrite, touches});
    give_back();
    return;
  }
  int last = device * PER_DEVICE + ALLOCATOR;
  join(queues[last].clock, queues[block.stream].clock);
  for (int stream : block.also)
    join(queues[last].clock, queues[stream].clock);
  issue(last, {REUSE, from, [=, at = found.key()] {
                 overwrite();
                 accesses.erase(at); // the allocator has waited for all of them
                 give_back();
               }, touches});
}

struct DeviceMemory final : c10::Allocator {
  c10::DataPtr allocate(size_t wanted) override {
    c10::Device device(c10::DeviceType::CUDA, here);
    if (!wanted)
      return {nullptr, device};
    size_t size = (wanted + 511) / 512 * 512;
    Locked locked;
    int stream = stream_of(here);
    int last = here * PER_DEVICE + ALLOCATOR;
    if (used[here] + size > CAPACITY)
      run_until(last, queues[last].issued);
    TORCH_CHECK_WITH(
        OutOfMemoryError, used[here] + size <= CAPACITY, "CUDA out of memory. Tried to allocate ", wanted, " bytes");
    auto& again = spare[{stream, size}];
    char* data = again.empty() ? never_used(here, size) : again.back();
    if (!again.empty())
      again.pop_back();
    used[here] += size;
    blocks[reinterpret_cast<uintptr_t>(data)] = {size, stream, {}};
    return {data, data, &free_block, device};
  }
  c10::DeleterFnPtr raw_deleter() const override {
    return &free_block;
  }
  void copy_data(void* to, const void* from, size_t size) const override {
    std::memcpy(to, from, size);
  }
};

inline void free_pinned(void* data) {
  Locked locked;
  munmap(data, pinned.extract(reinterpret_cast<uintptr_t>(data)).mapped());
}

struct PinnedMemory final : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    if (!size)
      return {nullptr, c10::Device(c10::kCPU)};
    void* data = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    TORCH_CHECK(data != MAP_FAILED, "no memory on the host");
    std::memset(data, 0xFF, size); // whoever reads before a copy has come finds this
    Locked locked;
    pinned[reinterpret_cast<uintptr_t>(data)] = size;
    return {data, data, &free_pinned, c10::Device(c10::kCPU)};
  }
  c10::DeleterFnPtr raw_deleter() const override {
    return &free_pinned;
  }
  void copy_data(void* to, const void* from, size_t size) const override {
    std::memcpy(to, from, size);
  }
};

inline DeviceMemory device_memory;
inline PinnedMemory pinned_memory;

inline bool is_pinned(const void* data) {
  Locked locked;
  auto address = reinterpret_cast<uintptr_t>(data);
  auto next = pinned.upper_bound(address);
  return next != pinned.begin() && (--next, address < next->first + next->second);
}

} // namespace simulated
