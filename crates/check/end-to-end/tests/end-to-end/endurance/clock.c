// A library for LD_PRELOAD, which lets a test advance the clocks of running members.
//
// It adds an offset to the wall clock and the monotonic clock, and ends timed waits when that offset
// makes them due. libfaketime cannot replace it, because it does not wake a thread that is waiting.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// Declares `next`, a pointer to the libc function that this library overrides.
#define NEXT(name) \
    static typeof(name) *next; \
    if (!next) next = dlsym(RTLD_NEXT, #name)

#define MILLISECOND INT64_C(1000000)
#define SECOND (1000 * MILLISECOND)
// A waiting thread looks at the offset this often.
#define SLICE (100 * MILLISECOND)
// Longer waits are cut to this many seconds, so that their nanoseconds cannot overflow.
#define SECONDS_MAX INT64_C(4000000000)

// The contents of the file in `MAINSTAY_CLOCK_FILE`. The test writes the unused slot and then
// selects it with a single byte, so that no reader sees half of a number.
struct offset_file {
    int64_t seconds[2];
    _Atomic uint8_t current_slot;
};

static const volatile struct offset_file *offset_file;

[[gnu::constructor]] static void map_offset_file(void) {
    const char *path = getenv("MAINSTAY_CLOCK_FILE");
    int descriptor = path ? open(path, O_RDONLY) : -1;
    offset_file = mmap(NULL, sizeof *offset_file, PROT_READ, MAP_SHARED, descriptor, 0);
    if (offset_file == MAP_FAILED) abort();
    close(descriptor);
}

// This library reads the clock here, and not through `clock_gettime`. That of `.ci/jitter` sleeps,
// which would lead back to this library without end.
static int read_clock(clockid_t clock, struct timespec *time) {
    NEXT(clock_gettime);
    int result = next(clock, time);
    if (result == 0 && offset_file && (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC)) {
        time->tv_sec += offset_file->seconds[offset_file->current_slot];
    }
    return result;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    return read_clock(clock, time);
}

static int64_t to_nanoseconds(const struct timespec *time) {
    int64_t seconds = time->tv_sec < SECONDS_MAX ? time->tv_sec : SECONDS_MAX;
    return seconds * SECOND + time->tv_nsec;
}

static struct timespec to_timespec(int64_t nanoseconds) {
    return (struct timespec){nanoseconds / SECOND, nanoseconds % SECOND};
}

static int64_t now(clockid_t clock) {
    struct timespec time;
    read_clock(clock, &time);
    return to_nanoseconds(&time);
}

// Returns how long to wait before looking at the clock again, or 0 once the deadline has passed.
static int64_t next_slice(clockid_t clock, int64_t deadline) {
    int64_t remaining = deadline - now(clock);
    if (remaining < 0) return 0;
    return remaining < SLICE ? remaining : SLICE;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *) {
    NEXT(clock_nanosleep);
    int64_t deadline = to_nanoseconds(time) + (flags & TIMER_ABSTIME ? 0 : now(clock));
    for (int64_t slice; (slice = next_slice(clock, deadline));) {
        struct timespec duration = to_timespec(slice);
        next(clock, 0, &duration, NULL);
    }
    return 0;
}

int nanosleep(const struct timespec *duration, struct timespec *remaining) {
    return clock_nanosleep(CLOCK_MONOTONIC, 0, duration, remaining);
}

// tokio's timers wait here. It reads the clock again if no event has arrived.
int epoll_wait(int epoll, struct epoll_event *events, int capacity, int timeout_ms) {
    NEXT(epoll_wait);
    int slice_ms = SLICE / MILLISECOND;
    return next(epoll, events, capacity, timeout_ms < slice_ms ? timeout_ms : slice_ms);
}

// Rust's locks, channels and condition variables make their futex calls through `syscall`.
long syscall(long number, ...) {
    NEXT(syscall);
    long args[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) args[i] = va_arg(list, long);
    va_end(list);

    int command = args[1] & FUTEX_CMD_MASK;
    const struct timespec *timeout = (const struct timespec *)args[3];
    int is_wait = number == SYS_futex && (command == FUTEX_WAIT || command == FUTEX_WAIT_BITSET);
    if (!is_wait || !timeout) {
        return next(number, args[0], args[1], args[2], args[3], args[4], args[5]);
    }

    // The timeout of FUTEX_WAIT is a duration, and that of FUTEX_WAIT_BITSET a deadline.
    clockid_t clock = args[1] & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    int64_t deadline = to_nanoseconds(timeout) + (command == FUTEX_WAIT ? now(clock) : 0);
    long operation = FUTEX_WAIT | (args[1] & FUTEX_PRIVATE_FLAG);
    for (;;) {
        int64_t slice = next_slice(clock, deadline);
        struct timespec duration = to_timespec(slice);
        long result = next(SYS_futex, args[0], operation, args[2], &duration, NULL, 0);
        if (result == 0 || errno != ETIMEDOUT || slice == 0) return result;
    }
}

// The archive measures the ages of its objects by their modification times, which the kernel takes
// from the real clock. It syncs every object, so this is the place to correct them.
int fsync(int descriptor) {
    NEXT(fsync);
    struct timespec times[2] = {{.tv_nsec = UTIME_OMIT}, to_timespec(now(CLOCK_REALTIME))};
    futimens(descriptor, times);
    return next(descriptor);
}
