// Sums the CPU time for which other threads than the scheduler's hold Python's interpreter lock. For LD_PRELOAD.
//
// CPython signals one condition variable when a thread has taken the lock, and another when it drops the lock.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <time.h>

static pthread_cond_t *taken, *dropped;
static long held_ns;  // the interpreter lock guards this
static __thread pthread_cond_t *last_signalled;
static __thread long taken_at_ns;
static __thread int is_scheduler;

int pthread_cond_signal(pthread_cond_t *condition) {
  static int (*original)(pthread_cond_t *);
  if (!original) original = dlvsym(RTLD_NEXT, "pthread_cond_signal", "GLIBC_2.3.2");  // x86 also has an older one
  if (!original) original = dlsym(RTLD_NEXT, "pthread_cond_signal");
  last_signalled = condition;
  if (!is_scheduler && (condition == taken || condition == dropped)) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    long now_ns = now.tv_sec * 1000000000L + now.tv_nsec;
    if (condition == dropped && taken_at_ns) held_ns += now_ns - taken_at_ns;
    taken_at_ns = condition == taken ? now_ns : 0;
  }
  return original(condition);
}

// The scheduler's thread calls this with the lock held. The sum begins at the first call.
long lock_held_ns(void) {
  if (!is_scheduler) {
    is_scheduler = 1;
    void *state = ((void *(*)(void))dlsym(RTLD_DEFAULT, "PyEval_SaveThread"))();
    pthread_cond_t *on_drop = last_signalled;
    ((void (*)(void *))dlsym(RTLD_DEFAULT, "PyEval_RestoreThread"))(state);
    dropped = on_drop, taken = last_signalled;
  }
  return held_ns;
}
