/* A fault injection library that faults.rs preloads into a server. Environment variables select disk, clock and socket faults.
 * Calls to libc are intercepted here, and direct system calls are intercepted by a seccomp filter. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SLOW_SYNC_US 60000
#define STALL_CHECK_US 1000

/* Returns whether fd is a journal segment, including one that is still being created. */
static int is_journal(int fd)
{
    char link[64], name[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, name, sizeof name - 1);
    if (length < 0)
        return 0;
    name[length] = '\0';
    return strstr(name, "journal") != NULL;
}

/* Blocks while another process has the FIFO open for writing. Returns immediately if the FIFO does not exist. */
static void wait_at(const char *pipe)
{
    char byte;
    int gate = open(pipe, O_RDONLY | O_CLOEXEC);
    if (gate < 0)
        return;
    while (read(gate, &byte, 1) > 0) {
    }
    close(gate);
}

/* Journal syncs fail while the file FAULTS_SYNC_WHILE exists. Syncs are slow while FAULTS_SLOW_WHILE exists, and block on the
 * FIFO FAULTS_SYNC_GATE. */
int fdatasync(int fd)
{
    const char *gate = getenv("FAULTS_SYNC_GATE");
    if (gate != NULL && is_journal(fd))
        wait_at(gate);
    const char *slow = getenv("FAULTS_SLOW_WHILE");
    if (slow != NULL && access(slow, F_OK) == 0)
        usleep(SLOW_SYNC_US);
    const char *broken = getenv("FAULTS_SYNC_WHILE");
    if (broken != NULL && access(broken, F_OK) == 0 && is_journal(fd)) {
        errno = EIO;
        return -1;
    }
    return (int)syscall(SYS_fdatasync, fd);
}

/* If FAULTS_UNSENT is set, rejects the option that limits unsent bytes, as some sandboxes do. */
int setsockopt(int socket, int level, int name, const void *value, socklen_t length)
{
    if (level == IPPROTO_TCP && name == TCP_NOTSENT_LOWAT && getenv("FAULTS_UNSENT") != NULL) {
        errno = ENOPROTOOPT;
        return -1;
    }
    return (int)syscall(SYS_setsockopt, socket, level, name, value, length);
}

/* If FAULTS_SHORT_SUBMISSIONS is set, io_submit omits some transfers at the end, and shortens every second write. */
long syscall(long number, ...)
{
    static long (*real_syscall)(long, ...);
    if (real_syscall == NULL)
        real_syscall = dlsym(RTLD_NEXT, "syscall");

    long args[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++)
        args[index] = va_arg(list, long);
    va_end(list);

    if (number == SYS_io_submit && getenv("FAULTS_SHORT_SUBMISSIONS") != NULL) {
        struct iocb **requests = (struct iocb **)args[2];
        args[1] -= rand() % 3 % args[1];
        for (long index = 0; index < args[1]; index++)
            if (requests[index]->aio_lio_opcode == IOCB_CMD_PWRITE && rand() % 2 == 0)
                requests[index]->aio_nbytes -= rand() % requests[index]->aio_nbytes;
    }
    return real_syscall(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}

/* The system clock offset in milliseconds, from the file FAULTS_CLOCK. */
static const volatile long long *ahead_ms;

int clock_gettime(clockid_t clock, struct timespec *time)
{
    const int failed = (int)syscall(SYS_clock_gettime, clock, time);
    if (failed == 0 && clock == CLOCK_REALTIME && ahead_ms != NULL)
        time->tv_sec += *ahead_ms / 1000;
    return failed;
}

__attribute__((constructor)) static void set_clock(void)
{
    const char *name = getenv("FAULTS_CLOCK");
    if (name == NULL)
        return;
    const int file = open(name, O_RDONLY | O_CLOEXEC);
    void *memory = mmap(NULL, sizeof *ahead_ms, PROT_READ, MAP_SHARED, file, 0);
    if (memory == MAP_FAILED) {
        perror("the clock can't be set");
        _exit(99);
    }
    ahead_ms = memory;
    close(file);
}

static void install_filter(struct sock_filter *filter, unsigned short length)
{
    const struct sock_fprog program = {.len = length, .filter = filter};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0 || prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program) != 0) {
        perror("system calls can't be filtered");
        _exit(99);
    }
}

/* Makes writes to any file fail permanently at or after offset FAULTS_WRITE_FROM, or with ENOSPC from FAULTS_FULL_FROM. */
__attribute__((constructor)) static void begin(void)
{
    const char *full = getenv("FAULTS_FULL_FROM");
    const char *from = full != NULL ? full : getenv("FAULTS_WRITE_FROM");
    if (from == NULL)
        return;
    const unsigned offset = (unsigned)strtoul(from, NULL, 10);
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_pwritev, 0, 3),
        /* Load the low 32 bits of the offset, assuming little-endian byte order. */
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[3])),
        BPF_JUMP(BPF_JMP | BPF_JGE | BPF_K, offset, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | (full != NULL ? ENOSPC : EIO)),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    install_filter(filter, sizeof filter / sizeof *filter);
}

/* A system call that the kernel has suspended, and the file that keeps it suspended while it exists. */
struct stall {
    int listener;
    __u64 id;
    char file[4096];
};

static void resume(int listener, __u64 id)
{
    struct seccomp_notif_resp response = {.id = id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
    ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
}

/* Adds a byte to the file, which tells the test that a call is stalled. Resumes the call when the file is gone. */
static void *hold_call(void *argument)
{
    struct stall *stall = argument;
    if (truncate(stall->file, 1) == 0)
        while (access(stall->file, F_OK) == 0)
            usleep(STALL_CHECK_US);
    resume(stall->listener, stall->id);
    free(stall);
    return NULL;
}

static void *supervise(void *listener)
{
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl((int)(long)listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0)
            continue;

        struct stall *stall = malloc(sizeof *stall);
        stall->listener = (int)(long)listener;
        stall->id = call.id;
        const char *kind = call.data.nr == SYS_pwritev ? "writes" : "syncs";
        snprintf(stall->file, sizeof stall->file, "%s/stalled-%s", getenv("FAULTS_STALLS_IN"), kind);

        pthread_t thread;
        if (access(stall->file, F_OK) == 0 && pthread_create(&thread, NULL, hold_call, stall) == 0) {
            pthread_detach(thread);
        } else {
            resume(stall->listener, stall->id);
            free(stall);
        }
    }
    return NULL;
}

/* Stalls writes to files and fsyncs while the directory FAULTS_STALLS_IN has the file stalled-writes or stalled-syncs. */
__attribute__((constructor)) static void allow_stalls(void)
{
    if (getenv("FAULTS_STALLS_IN") == NULL)
        return;
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_pwritev, 1, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    const struct sock_fprog program = {.len = sizeof filter / sizeof *filter, .filter = filter};
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    const long listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &program);

    pthread_t thread;
    if (listener < 0 || pthread_create(&thread, NULL, supervise, (void *)listener) != 0) {
        perror("system calls can't be stalled");
        _exit(99);
    }
}

/* Makes the system calls that FAULTS_REFUSED_CALLS names fail. A call without an error kills the process. */
__attribute__((constructor)) static void refuse_calls(void)
{
    static const struct {
        const char *name;
        unsigned number, error;
    } calls[] = {
        {"io_setup", SYS_io_setup, EPERM},
        {"io_submit", SYS_io_submit, EPERM},
        {"io_getevents", SYS_io_getevents, EPERM},
        {"limit", SYS_io_setup, EAGAIN},
        {"sandbox", SYS_io_submit, ESPIPE},
        {"fatal", SYS_io_setup, 0},
        {"fatal", SYS_io_submit, 0},
        {"fatal", SYS_io_getevents, 0},
        {"fatal", SYS_io_destroy, 0},
        {"container", SYS_clone3, ENOSYS},
        {"container", SYS_io_uring_setup, EPERM},
        {"container", SYS_io_uring_enter, EPERM},
        {"container", SYS_io_uring_register, EPERM},
        {"container", SYS_bpf, EPERM},
        {"container", SYS_perf_event_open, EPERM},
        {"container", SYS_userfaultfd, EPERM},
        {"container", SYS_mbind, EPERM},
        {"container", SYS_get_mempolicy, EPERM},
        {"container", SYS_set_mempolicy, EPERM},
        {"container", SYS_move_pages, EPERM},
        {"container", SYS_unshare, EPERM},
    };
    const char *name = getenv("FAULTS_REFUSED_CALLS");

    for (size_t index = 0; name != NULL && index < sizeof calls / sizeof *calls; index++) {
        const unsigned error = calls[index].error;
        struct sock_filter filter[] = {
            BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
            BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, calls[index].number, 0, 1),
            BPF_STMT(BPF_RET | BPF_K, error != 0 ? SECCOMP_RET_ERRNO | error : SECCOMP_RET_KILL_PROCESS),
            BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        };
        if (strcmp(name, calls[index].name) == 0)
            install_filter(filter, sizeof filter / sizeof *filter);
    }
}
