// With LD_PRELOAD, this shifts the wall clock by the seconds in the target of the symlink $CLOCK_OFFSET.
// libfaketime 0.9.10 cannot do that for Python 3.11: with the monotonic clock left alone, time.sleep fails.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

static long read_offset(void) {
    const char *link = getenv("CLOCK_OFFSET");
    char text[24] = {0};
    int saved_errno = errno;
    long offset = link && readlink(link, text, sizeof text - 1) > 0 ? atol(text) : 0;
    errno = saved_errno;
    return offset;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += read_offset();
    return result;
}

// OpenSSL checks a certificate's dates with this.
time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}
