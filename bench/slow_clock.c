// Slows down the monotonic clock of kvd's worker threads by more than valgrind slows down their code. Otherwise every request
// would enter the slow log, and every script would move to another thread. instructions.py preloads this library.
#define _GNU_SOURCE
#include <limits.h>
#include <stddef.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const long long SLOWDOWN = 1000, NS_PER_SECOND = 1000000000;

// The time of a worker's first call, or 0 on other threads.
static __thread long long start_ns __attribute__((tls_model("initial-exec")));

int clock_gettime(clockid_t clock, struct timespec *time) {
    int status = syscall(SYS_clock_gettime, clock, time);
    if (status != 0 || clock != CLOCK_MONOTONIC) return status;

    long long now_ns = time->tv_sec * NS_PER_SECOND + time->tv_nsec;
    if (start_ns == 0) {
        char name[16] = "";
        prctl(PR_GET_NAME, name);
        if (strstr(name, "worker") == NULL) return 0;
        start_ns = now_ns;
    }

    now_ns = start_ns + (now_ns - start_ns) / SLOWDOWN;
    time->tv_sec = now_ns / NS_PER_SECOND;
    time->tv_nsec = now_ns % NS_PER_SECOND;
    return 0;
}

// A worker's timeouts must slow down with its clock. Otherwise a timer that is due in a millisecond would wake the worker a
// thousand times, and the count would include those wakeups.
int epoll_wait(int epoll, struct epoll_event *events, int events_max, int timeout_ms) {
    if (start_ns != 0 && timeout_ms > 0) {
        long long slowed_ms = timeout_ms * SLOWDOWN;
        timeout_ms = slowed_ms < INT_MAX ? slowed_ms : INT_MAX;
    }
    return epoll_pwait(epoll, events, events_max, timeout_ms, NULL);
}
