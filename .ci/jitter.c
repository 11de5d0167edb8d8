// Library that pauses random threads of a program where a scheduler could. `.ci/jitter` preloads it.
//
// A busy machine delays all threads a little. A test that depends on the order of threads fails
// when one thread is late and the others are not, as in the chaos mode of the rr debugger.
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

// Declares `next`, the function of the C library that this library hides.
#define NEXT(name) \
  static __typeof__(name) *next; \
  if (!next) next = dlsym(RTLD_NEXT, #name)

// Longest pause in microseconds; `MAINSTAY_JITTER_MS` sets it.
static uint64_t longest_us = 100000;

// State of one thread.
static __thread struct {
  uint64_t random;
  // The thread pauses at one of `rarity` calls, for up to `pause_us`.
  uint64_t rarity, pause_us;
  // The thread does not pause before this time, so that a test is slower by a small factor only.
  uint64_t calm_until_us;
} self;

__attribute__((constructor)) static void read_environment(void) {
  const char *ms = getenv("MAINSTAY_JITTER_MS");
  if (ms && atoi(ms) > 0) longest_us = 1000 * (uint64_t)atoi(ms);
}

static uint64_t now_us(void) {
  NEXT(clock_gettime);
  struct timespec now;
  next(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

// Returns a random number below `bound` (SplitMix64).
static uint64_t below(uint64_t bound) {
  uint64_t z = self.random += 0x9e3779b97f4a7c15;
  z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9;
  z = (z ^ z >> 27) * 0x94d049bb133111eb;
  return (z ^ z >> 31) % bound;
}

// Decides how slow the calling thread is. Half of all threads never pause.
static void choose_pace(void) {
  self.random = now_us() * 1000003 + (uintptr_t)&self;
  self.rarity = below(2) ? UINT64_MAX : 1u << 2 * below(5);
  self.pause_us = 1 + (longest_us >> 2 * below(5));
}

static void maybe_pause(void) {
  if (!self.rarity) choose_pace();
  if (below(self.rarity) || now_us() < self.calm_until_us) return;
  int error = errno;
  uint64_t us = below(self.pause_us), began = now_us();
  nanosleep(&(struct timespec){us / 1000000, us % 1000000 * 1000}, NULL);
  // A thread may pause several times in a row, but only for a third of a longer time.
  uint64_t credit = 6 * longest_us, earliest = began > credit ? began - credit : 0;
  if (self.calm_until_us < earliest) self.calm_until_us = earliest;
  self.calm_until_us += 3 * (now_us() - began);
  errno = error;
}

// Locks, condition variables and parked threads of Rust wait and wake through `syscall`.
long syscall(long number, ...) {
  static long (*next)(long, ...);
  if (!next) next = dlsym(RTLD_NEXT, "syscall");
  long a[6];
  va_list list;
  va_start(list, number);
  for (int i = 0; i < 6; i++) a[i] = va_arg(list, long);
  va_end(list);
  long result = next(number, a[0], a[1], a[2], a[3], a[4], a[5]);
  if (number == SYS_futex) maybe_pause();
  return result;
}

// Defines a function that may pause after the call.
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
// A new thread of Rust sets its name first, so both threads may be late.
PAUSE_AFTER(int, pthread_setname_np, (pthread_t thread, const char *name), (thread, name))
PAUSE_AFTER(int, pthread_create,
            (pthread_t *thread, const pthread_attr_t *options, void *(*run)(void *), void *input),
            (thread, options, run, input))
