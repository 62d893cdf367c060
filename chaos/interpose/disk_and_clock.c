/* Loaded into a node's process: makes its disk slow or faulty and its wall clock wrong, as the four
 * first numbers say that are in the file named by TENURE_CHAOS_SWITCHES, and counts what it did there:
 *
 *   0  how many milliseconds each sync takes longer
 *   1  how many syncs fail with EIO; each failure outside the spool counts down by one
 *   2  how many milliseconds the wall clock is ahead (or behind, if negative)
 *   3  whether there is no room to write anything anew, as on file systems that never overwrite
 *   4  how many syncs were slowed
 *   5  how many readings of the wall clock were wrong
 *   6  how many writes found no room, for this reason or because the disk is full
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static _Atomic int64_t none[7];
static _Atomic int64_t *switches = none;

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("TENURE_CHAOS_SWITCHES");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (file < 0)
        return;
    void *there = mmap(NULL, sizeof none, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    if (there != MAP_FAILED)
        switches = there;
}

static int is_in_spool(int file) {
    char link[32], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/data/spool") != NULL;
}

static int spoil(int file) {
    int64_t slow = switches[0];
    if (slow > 0) {
        switches[4]++;
        struct timespec wait = {slow / 1000, (slow % 1000) * 1000000};
        nanosleep(&wait, NULL);
    }
    int64_t left = switches[1];
    /* A node survives a failure of its spool, so the store must get a failure of its own. */
    if (left > 0 && is_in_spool(file)) {
        errno = EIO;
        return -1;
    }
    while (left > 0) {
        if (__atomic_compare_exchange_n((int64_t *)&switches[1], &left, left - 1, 0, __ATOMIC_SEQ_CST,
                                        __ATOMIC_SEQ_CST)) {
            errno = EIO;
            return -1;
        }
    }
    return 0;
}

int fsync(int file) {
    static int (*real)(int);
    if (!real)
        real = (int (*)(int))dlsym(RTLD_NEXT, "fsync");
    return spoil(file) ? -1 : real(file);
}

int fdatasync(int file) {
    static int (*real)(int);
    if (!real)
        real = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
    return spoil(file) ? -1 : real(file);
}

/* All that a server keeps is written with this. */
ssize_t pwrite64(int file, const void *bytes, size_t size, off64_t at) {
    static ssize_t (*real)(int, const void *, size_t, off64_t);
    if (!real)
        real = (ssize_t (*)(int, const void *, size_t, off64_t))dlsym(RTLD_NEXT, "pwrite64");
    ssize_t done = -1;
    if (switches[3])
        errno = ENOSPC;
    else
        done = real(file, bytes, size, at);
    if (done < 0 && errno == ENOSPC)
        switches[6]++;
    return done;
}

int clock_gettime(clockid_t which, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real)
        real = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int done = real(which, now);
    int64_t ahead = switches[2];
    if (done == 0 && ahead != 0 && which == CLOCK_REALTIME) {
        switches[5]++;
        int64_t nanos = now->tv_nsec + (ahead % 1000) * 1000000;
        now->tv_sec += ahead / 1000 + (nanos < 0 ? -1 : nanos / 1000000000);
        now->tv_nsec = nanos < 0 ? nanos + 1000000000 : nanos % 1000000000;
    }
    return done;
}
