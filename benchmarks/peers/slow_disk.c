/* slow_disk MICROSECONDS COMMAND...: run a program, and delay each of its flushes. It needs Linux 5.14.
 *
 * A flush is fsync, fdatasync, msync, or a write to a descriptor that was opened with O_DSYNC or O_SYNC.
 * A seccomp filter stops the calling thread until this process lets the call continue. Unlike LD_PRELOAD,
 * this also works for Go, which does not use the C library.
 *
 * The filter cannot see the flags of a descriptor, and stopping all writes would slow down those that
 * do not flush. So this process opens the synced files for the program, and gives them high numbers. */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

/* THREADS is the number of flushes that can wait concurrently. */
enum { FIRST_SYNCED = 900, THREADS = 3 };

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define ALLOW BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW)
#define STOP BPF_STMT(BPF_RET, SECCOMP_RET_USER_NOTIF)
#define STOP_ALWAYS(call) BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_##call, 0, 1), STOP
#define STOP_IF(call, argument, test, value) \
    BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_##call, 0, 4), LOAD(args[argument]), \
    BPF_JUMP(BPF_JMP | test, value, 0, 1), STOP, ALLOW
#define STOP_IF_SYNCED(call) STOP_IF(call, 0, BPF_JGE, FIRST_SYNCED)

static struct sock_filter filter[] = {
    LOAD(nr),
    STOP_ALWAYS(fsync), STOP_ALWAYS(fdatasync), STOP_ALWAYS(msync),
    STOP_IF_SYNCED(write), STOP_IF_SYNCED(writev),
    STOP_IF_SYNCED(pwrite64), STOP_IF_SYNCED(pwritev), STOP_IF_SYNCED(pwritev2),
    STOP_IF(openat, 2, BPF_JSET, O_DSYNC), /* O_SYNC contains this bit */
    ALLOW,
};

static int listener;
static struct timespec delay;
static pthread_barrier_t started;
static pthread_mutex_t numbering = PTHREAD_MUTEX_INITIALIZER;

static int open_in_proc(int pid, const char *name, int flags) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/%s", pid, name);
    return open(path, flags);
}

/* Execute an openat of the program, and send the descriptor. Return 0 or an error number. */
static int open_synced(struct seccomp_notif *call) {
    char path[PATH_MAX] = {0}, name[64] = "cwd";
    __u64 *arguments = call->data.args;
    int memory = open_in_proc(call->pid, "mem", O_RDONLY);
    if (pread(memory, path, sizeof path - 1, arguments[1]) < 0) err(1, "cannot read a path");
    if ((int)arguments[0] != AT_FDCWD) snprintf(name, sizeof name, "fd/%d", (int)arguments[0]);
    int directory = open_in_proc(call->pid, name, O_PATH);
    int file = openat(directory, path, arguments[2], arguments[3]), error = file < 0 ? errno : 0;
    close(memory), close(directory);
    if (error) return error;

    struct seccomp_notif_addfd result = {
        .id = call->id, .srcfd = file, .newfd = FIRST_SYNCED - 1, .newfd_flags = arguments[2] & O_CLOEXEC,
        .flags = SECCOMP_ADDFD_FLAG_SETFD | SECCOMP_ADDFD_FLAG_SEND,
    };
    struct stat used;
    pthread_mutex_lock(&numbering);
    do snprintf(name, sizeof name, "/proc/%d/fd/%d", call->pid, ++result.newfd);
    while (!lstat(name, &used));
    error = ioctl(listener, SECCOMP_IOCTL_NOTIF_ADDFD, &result) < 0 ? errno : 0;
    pthread_mutex_unlock(&numbering);
    close(file);
    return error;
}

static void *serve(void *unused) {
    prctl(PR_SET_TIMERSLACK, 1); /* the default would add 50 µs */
    pthread_barrier_wait(&started);
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call)) continue;
        struct seccomp_notif_resp response = {.id = call.id};
        if (call.data.nr != SYS_openat) {
            nanosleep(&delay, NULL);
            response.flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE;
        } else if (!(response.error = -open_synced(&call))) {
            continue;
        }
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
    }
    return unused;
}

int main(int count, char **arguments) {
    if (count < 3) errx(2, "usage: slow_disk MICROSECONDS COMMAND...");
    long microseconds = atol(arguments[1]);
    delay = (struct timespec){microseconds / 1000000, microseconds % 1000000 * 1000};

    /* The threads start first, because the filter applies to this thread and to later ones. */
    pthread_t thread;
    pthread_barrier_init(&started, NULL, THREADS + 1);
    for (int i = 0; i < THREADS; i++) pthread_create(&thread, NULL, serve, NULL);
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    /* Without SPEC_ALLOW, some kernels limit speculative execution, which slows down the program. */
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
    if (listener < 0) err(1, "seccomp");
    pthread_barrier_wait(&started);

    if (!fork()) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        execvp(arguments[2], arguments + 2);
        err(1, "%s", arguments[2]);
    }
    int status;
    if (wait(&status) < 0) err(1, "fork");
    return WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
}
