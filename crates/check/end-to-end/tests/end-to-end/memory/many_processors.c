// A library for LD_PRELOAD, which makes a member see 32 processors and therefore run 16 shards.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <stdarg.h>
#include <string.h>

int sched_getaffinity(pid_t, size_t size, cpu_set_t *set) {
    CPU_ZERO_S(size, set);
    for (int processor = 0; processor < 32; processor++) {
        CPU_SET_S(processor, size, set);
    }
    return 0;
}

// Hides the CPU quota of the container in which the tests run.
int open64(const char *path, int flags, ...) {
    if (strstr(path, "/cpu.max") || strstr(path, "/cpu.cfs_quota_us")) {
        errno = ENOENT;
        return -1;
    }

    va_list arguments;
    va_start(arguments, flags);
    int has_mode = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE;
    mode_t mode = has_mode ? va_arg(arguments, mode_t) : 0;
    va_end(arguments);
    return openat64(AT_FDCWD, path, flags, mode);
}
