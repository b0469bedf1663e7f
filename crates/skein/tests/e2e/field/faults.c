/* Simulates a faulty machine for one process. Preloaded by the tests in `disks.rs`.
 *
 * $FAULT_DISK names a file. While it exists, each sync takes the number of milliseconds in it or,
 * if that number is negative, fails with this error number. A path after the number limits that to
 * the files below it.
 * $FAULT_CLOCK names a file of eight bytes: the number of nanoseconds by which the clocks of this
 * machine are behind, as after a pause. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static int is_below(int file, const char *dir) {
    char link[32], path[512] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && !strncmp(path, dir, strlen(dir));
}

static int disk_fault(int synced) {
    const char *name = getenv("FAULT_DISK");
    for (long passed = 0; name; passed += 5) {
        char text[512] = {0};
        int file = open(name, O_RDONLY | O_CLOEXEC);
        if (file < 0)
            return 0;
        ssize_t length = read(file, text, sizeof text - 1);
        close(file);
        const char *dir = strchr(text, '/');
        if (dir && !is_below(synced, dir))
            return 0;
        long fault = length > 0 ? atol(text) : 0;
        if (fault < 0) {
            errno = -fault;
            return -1;
        }
        if (fault <= passed)
            return 0;
        usleep(5000);
    }
    return 0;
}

int fdatasync(int file) {
    static int (*real)(int);
    if (!real)
        real = dlsym(RTLD_NEXT, "fdatasync");
    return disk_fault(file) ? -1 : real(file);
}

int fsync(int file) {
    static int (*real)(int);
    if (!real)
        real = dlsym(RTLD_NEXT, "fsync");
    return disk_fault(file) ? -1 : real(file);
}

static const int64_t *missing;

__attribute__((constructor)) static void find_clock(void) {
    const char *name = getenv("FAULT_CLOCK");
    int file = name ? open(name, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0)
        return;
    void *mapped = mmap(0, sizeof *missing, PROT_READ, MAP_SHARED, file, 0);
    if (mapped != MAP_FAILED)
        missing = mapped;
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real)
        real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);
    if (result || !missing || !*missing)
        return result;
    int64_t nanos = time->tv_sec * 1000000000LL + time->tv_nsec - *missing;
    time->tv_sec = nanos / 1000000000;
    time->tv_nsec = nanos % 1000000000;
    return 0;
}
