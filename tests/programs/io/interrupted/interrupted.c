// Makes calls that never sleep while two timers fire, and prints those that fail. Calls that sleep must fail with EINTR.
// No handler has SA_RESTART. The program goes on until the file `end` exists, and appends a byte to `turns` in each turn.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/vfs.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define WORKS(call) ((long)(call) == -1 ? printf("%s: %s\n", #call, strerror(errno)) : 0)
#define SLEEPS(call) ((call) != -1 || errno != EINTR ? printf("%s: no EINTR\n", #call) : 0)

static void tick(int signal) { (void)signal; }

// Has a timer send a signal to the calling thread.
static void start_timer(int signal, long nanoseconds) {
    struct sigevent event = {.sigev_notify = SIGEV_THREAD_ID, .sigev_signo = signal, ._sigev_un._tid = gettid()};
    struct itimerspec every = {{0, nanoseconds}, {0, nanoseconds}};
    timer_t timer;
    sigaction(signal, &(struct sigaction){.sa_handler = tick}, NULL);
    if (timer_create(CLOCK_MONOTONIC, &event, &timer) || timer_settime(timer, 0, &every, NULL)) abort();
}

// Sleeps in reported calls while the other thread loses notifications.
static void *sleeper(void *unused) {
    int full[2], held = open("held", O_RDWR | O_CREAT, 0644), wanted = open("held", O_RDWR);
    char byte = 0;
    struct msghdr message = {.msg_iov = &(struct iovec){&byte, 1}, .msg_iovlen = 1};
    socketpair(AF_UNIX, SOCK_STREAM, 0, full);
    flock(held, LOCK_EX);
    start_timer(SIGUSR2, 20000000);
    while (access("end", F_OK)) {
        SLEEPS(flock(wanted, LOCK_EX));
        // A move may make room in the socket.
        SLEEPS(({ while (sendmsg(full[0], &message, 0) == 1) {} -1; }));
        SLEEPS(recvmsg(full[0], &message, 0));
    }
    return unused;
}

int main(void) {
    int file = open("data", O_RDWR | O_CREAT, 0644), turns = open("turns", O_WRONLY | O_CREAT | O_APPEND, 0644), pair[2];
    char byte = 0, *none[] = {NULL};
    struct msghdr message = {.msg_iov = &(struct iovec){&byte, 1}, .msg_iovlen = 1};
    struct statfs system;
    pthread_t thread;
    socketpair(AF_UNIX, SOCK_STREAM, 0, pair);
    WORKS(pthread_create(&thread, NULL, sleeper, NULL) ? -1 : 0);
    start_timer(SIGALRM, 701000);
    start_timer(SIGUSR1, 997000);
    while (access("end", F_OK)) {
        WORKS(flock(file, LOCK_EX));
        WORKS(flock(file, LOCK_UN));
        WORKS(fstatfs(file, &system));
        void *page = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
        WORKS(page == MAP_FAILED ? -1 : munmap(page, 4096));
        for (int n = 0; n < 50; n++) {
            WORKS(syscall(SYS_setpriority, PRIO_PROCESS, 0, getpriority(PRIO_PROCESS, 0)));
            WORKS(sendmsg(pair[0], &message, 0) == 1 ? read(pair[1], &byte, 1) : -1);
            WORKS(execve("", none, none) && errno == ENOENT ? 0 : -1);
        }
        WORKS(write(turns, "x", 1));
    }
    return pthread_join(thread, NULL);
}
