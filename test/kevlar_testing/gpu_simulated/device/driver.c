// A stand-in for NVIDIA's driver library, libcuda.so.1, with two devices whose memory is the host's. The package
// cuda-bindings works with it.
//
// It has the calls of virtual memory management, by which memory outlives the process that made it: a descriptor keeps
// it. They hold to the rules of cuda.h that matter for that: nothing may be touched before cuMemSetAccess, sizes and
// addresses are multiples of the granularity, and what is mapped lies in a reservation.
//
// If SIMULATED_GPU_LEDGER names a folder, shareable memory is in files there, and counts against the free memory of its
// device in every process. A file is locked for as long as a descriptor or a mapping keeps it.
#define _GNU_SOURCE
#include <cuda.h>
#undef cuGetProcAddress
#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#define GRANULARITY (2ull << 20)
#define DEVICES 2

CUresult cuInit(unsigned flags) {
    return flags ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuDriverGetVersion(int *version) {
    *version = 13000;
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetCount(int *count) {
    *count = DEVICES;
    return CUDA_SUCCESS;
}

CUresult cuMemGetAllocationGranularity(size_t *granularity, const CUmemAllocationProp *what,
                                       CUmemAllocationGranularity_flags which) {
    *granularity = GRANULARITY;
    return CUDA_SUCCESS;
}

size_t shareable_bytes(int device) {
    const char *ledger = getenv("SIMULATED_GPU_LEDGER");
    DIR *folder = ledger ? opendir(ledger) : NULL;
    size_t bytes = 0;
    for (struct dirent *entry; folder && (entry = readdir(folder));) {
        int file = entry->d_name[0] == '0' + device ? openat(dirfd(folder), entry->d_name, O_RDONLY | O_CLOEXEC) : -1;
        struct stat memory;
        if (file < 0)
            continue;
        if (!fstat(file, &memory) && memory.st_size) { // a file without a size is being created
            if (flock(file, LOCK_SH | LOCK_NB))
                bytes += memory.st_size;
            else
                unlinkat(dirfd(folder), entry->d_name, 0);
        }
        close(file);
    }
    if (folder)
        closedir(folder);
    return bytes;
}

static int new_memory(const CUmemAllocationProp *what) {
    const char *ledger = getenv("SIMULATED_GPU_LEDGER");
    if (!ledger || !what->requestedHandleTypes)
        return memfd_create("simulated device memory", MFD_CLOEXEC);
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%d.XXXXXX", ledger, what->location.id);
    int descriptor = mkostemp(path, O_CLOEXEC);
    return descriptor < 0 || flock(descriptor, LOCK_EX) ? -1 : descriptor;
}

// A handle is a descriptor, and what is exported or imported is another one of the same memory.
CUresult cuMemCreate(CUmemGenericAllocationHandle *handle, size_t size, const CUmemAllocationProp *what,
                     unsigned long long flags) {
    if (flags || !size || size % GRANULARITY || what->type != CU_MEM_ALLOCATION_TYPE_PINNED ||
        what->location.type != CU_MEM_LOCATION_TYPE_DEVICE || what->location.id >= DEVICES)
        return CUDA_ERROR_INVALID_VALUE;
    int descriptor = new_memory(what);
    if (descriptor < 0 || ftruncate(descriptor, size))
        return CUDA_ERROR_OUT_OF_MEMORY;
    *handle = descriptor;
    return CUDA_SUCCESS;
}

CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
    return close((int)handle) ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuMemExportToShareableHandle(void *shareable, CUmemGenericAllocationHandle handle,
                                      CUmemAllocationHandleType type, unsigned long long flags) {
    if (flags || type != CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR)
        return CUDA_ERROR_INVALID_VALUE;
    *(int *)shareable = dup((int)handle);
    return *(int *)shareable < 0 ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuMemImportFromShareableHandle(CUmemGenericAllocationHandle *handle, void *shareable,
                                        CUmemAllocationHandleType type) {
    int descriptor = type == CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR ? dup((int)(size_t)shareable) : -1;
    if (descriptor < 0)
        return CUDA_ERROR_INVALID_VALUE;
    *handle = descriptor;
    return CUDA_SUCCESS;
}

CUresult cuMemAddressReserve(CUdeviceptr *address, size_t size, size_t alignment, CUdeviceptr wish,
                             unsigned long long flags) {
    if (flags || !size || size % GRANULARITY)
        return CUDA_ERROR_INVALID_VALUE;
    void *room = mmap(0, size + GRANULARITY, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (room == MAP_FAILED)
        return CUDA_ERROR_OUT_OF_MEMORY;
    *address = ((size_t)room + GRANULARITY - 1) / GRANULARITY * GRANULARITY;
    return CUDA_SUCCESS;
}

CUresult cuMemMap(CUdeviceptr address, size_t size, size_t offset, CUmemGenericAllocationHandle handle,
                  unsigned long long flags) {
    struct stat memory;
    if (offset || flags || address % GRANULARITY || size % GRANULARITY || fstat((int)handle, &memory) ||
        (size_t)memory.st_size < size)
        return CUDA_ERROR_INVALID_VALUE;
    void *there = mmap((void *)address, size, PROT_NONE, MAP_SHARED | MAP_FIXED, (int)handle, 0);
    return there == MAP_FAILED ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuMemSetAccess(CUdeviceptr address, size_t size, const CUmemAccessDesc *who, size_t count) {
    if (count != 1 || who->location.type != CU_MEM_LOCATION_TYPE_DEVICE || who->location.id >= DEVICES)
        return CUDA_ERROR_INVALID_DEVICE;
    int writes = who->flags == CU_MEM_ACCESS_FLAGS_PROT_READWRITE ? PROT_WRITE : 0;
    return mprotect((void *)address, size, PROT_READ | writes) ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuMemUnmap(CUdeviceptr address, size_t size) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED | MAP_NORESERVE;
    void *there = mmap((void *)address, size, PROT_NONE, flags, -1, 0);
    return there == MAP_FAILED ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuMemAddressFree(CUdeviceptr address, size_t size) {
    return munmap((void *)address, size) ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

static CUresult missing(void) {
    return CUDA_ERROR_NOT_SUPPORTED;
}

// By this cuda-bindings finds all other functions, under their names without a version.
CUresult cuGetProcAddress_v2(const char *name, void **function, int version, cuuint64_t flags,
                             CUdriverProcAddressQueryResult *status) {
    Dl_info own;
    char versioned[128];
    dladdr((void *)cuInit, &own);
    void *library = dlopen(own.dli_fname, RTLD_NOW | RTLD_NOLOAD);
    snprintf(versioned, sizeof versioned, "%s_v2", name);
    *function = dlsym(library, name);
    if (!*function)
        *function = dlsym(library, versioned);
    if (!*function)
        *function = (void *)missing;
    if (status)
        *status = CU_GET_PROC_ADDRESS_SUCCESS;
    return CUDA_SUCCESS;
}
