// Pauses random threads at points where the scheduler could preempt them. `.ci/jitter` preloads
// this library.
//
// A busy machine delays all threads a little. But a test that depends on thread order fails only
// when one thread is delayed and the others are not. The rr debugger's chaos mode uses the same
// idea.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// Declares `next`, a pointer to the libc function that this library overrides.
#define NEXT(name) \
  static typeof(name) *next; \
  if (!next) next = dlsym(RTLD_NEXT, #name)

// Maximum length of a pause. Set by `MAINSTAY_JITTER_MS`.
static uint64_t max_pause_us = 100'000;

// Per-thread state, initialized by `init_thread_state`.
static __thread struct {
  uint64_t rng_state;
  // Average number of intercepted calls per pause. 0 until the state is initialized.
  uint64_t calls_per_pause;
  // Maximum length of a pause of this thread.
  uint64_t pause_limit_us;
  // The thread does not pause before this time, which bounds the slowdown of a test.
  uint64_t no_pause_until_us;
} self;

[[gnu::constructor]] static void read_environment(void) {
  const char *ms = getenv("MAINSTAY_JITTER_MS");
  if (ms && atoi(ms) > 0) max_pause_us = 1000 * (uint64_t)atoi(ms);
}

static uint64_t now_us(void) {
  NEXT(clock_gettime);
  struct timespec now;
  next(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

// Returns a random number below `bound` (SplitMix64).
static uint64_t random_below(uint64_t bound) {
  uint64_t z = self.rng_state += 0x9e3779b97f4a7c15;
  z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9;
  z = (z ^ z >> 27) * 0x94d049bb133111eb;
  return (z ^ z >> 31) % bound;
}

// Decides how slow the calling thread is. Half of all threads never pause.
static void init_thread_state(void) {
  self.rng_state = now_us() * 1000003 + (uintptr_t)&self;
  self.calls_per_pause = random_below(2) ? UINT64_MAX : 1u << 2 * random_below(5);
  self.pause_limit_us = 1 + (max_pause_us >> 2 * random_below(5));
}

static void maybe_pause(void) {
  if (!self.calls_per_pause) init_thread_state();
  if (random_below(self.calls_per_pause) || now_us() < self.no_pause_until_us) return;

  int saved_errno = errno;
  uint64_t us = random_below(self.pause_limit_us);
  uint64_t start_us = now_us();
  nanosleep(&(struct timespec){us / 1000000, us % 1000000 * 1000}, NULL);

  // A thread may pause several times in a row, but in the long run for only a third of the time.
  uint64_t credit_us = 6 * max_pause_us;
  uint64_t earliest_us = start_us > credit_us ? start_us - credit_us : 0;
  if (self.no_pause_until_us < earliest_us) self.no_pause_until_us = earliest_us;
  self.no_pause_until_us += 3 * (now_us() - start_us);
  errno = saved_errno;
}

// Rust's locks, condition variables and thread parking make their futex calls through `syscall`.
long syscall(long number, ...) {
  static long (*next)(long, ...);
  if (!next) next = dlsym(RTLD_NEXT, "syscall");

  long args[6];
  va_list list;
  va_start(list, number);
  for (int i = 0; i < 6; i++) args[i] = va_arg(list, long);
  va_end(list);

  long result = next(number, args[0], args[1], args[2], args[3], args[4], args[5]);
  if (number == SYS_futex) maybe_pause();
  return result;
}

// Defines a wrapper that calls a libc function and then may pause.
#define PAUSE_AFTER(type, name, parameters, arguments) \
  type name parameters { \
    NEXT(name); \
    type result = next arguments; \
    maybe_pause(); \
    return result; \
  }

PAUSE_AFTER(int, clock_gettime, (clockid_t clock, struct timespec *now), (clock, now))
PAUSE_AFTER(int, epoll_wait, (int fd, struct epoll_event *events, int n, int ms), (fd, events, n, ms))
PAUSE_AFTER(int, fdatasync, (int fd), (fd))
PAUSE_AFTER(int, fsync, (int fd), (fd))
PAUSE_AFTER(ssize_t, send, (int fd, const void *bytes, size_t n, int flags), (fd, bytes, n, flags))
PAUSE_AFTER(ssize_t, write, (int fd, const void *bytes, size_t n), (fd, bytes, n))
PAUSE_AFTER(ssize_t, writev, (int fd, const struct iovec *parts, int n), (fd, parts, n))
// A new Rust thread first sets its name, so these two wrappers can delay either child or parent.
PAUSE_AFTER(int, pthread_setname_np, (pthread_t thread, const char *name), (thread, name))
PAUSE_AFTER(int, pthread_create,
            (pthread_t *thread, const pthread_attr_t *options, void *(*run)(void *), void *input),
            (thread, options, run, input))
