/* A CUDA driver without devices. It reports each cuInit, after which a real driver would not survive a fork. */
#include <stdio.h>
#include <string.h>

enum { SUCCESS = 0, NOT_INITIALIZED = 3, NO_DEVICE = 100, DRIVER_VERSION = 13020, LOOKUP_V2_SINCE = 12000 };

int cuInit(unsigned flags) {
    fputs("stub driver: cuInit\n", stderr);
    return NO_DEVICE;
}

int cuDriverGetVersion(int *version) {
    *version = DRIVER_VERSION;
    return SUCCESS;
}

static int unavailable(void) { return NOT_INITIALIZED; }

static void *find(const char *name, int version);

int cuGetProcAddress(const char *name, void **function, int version, unsigned long flags) {
    *function = find(name, version);
    return SUCCESS;
}

int cuGetProcAddress_v2(const char *name, void **function, int version, unsigned long flags, int *status) {
    if (status) *status = SUCCESS;
    return cuGetProcAddress(name, function, version, flags);
}

static void *find(const char *name, int version) {
    if (strcmp(name, "cuInit") == 0) return cuInit;
    if (strcmp(name, "cuDriverGetVersion") == 0) return cuDriverGetVersion;
    if (strcmp(name, "cuGetProcAddress") != 0) return unavailable;
    return version >= LOOKUP_V2_SINCE ? (void *)cuGetProcAddress_v2 : (void *)cuGetProcAddress;
}
