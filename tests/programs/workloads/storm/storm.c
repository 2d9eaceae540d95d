// Makes calls of many kinds in two threads, while a timer's signals come all the time, until there is a file `end`. None of these
// calls can fail at home. Standard input and output are pipes, between which somebody echoes.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/inotify.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/sem.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/un.h>
#include <sys/vfs.h>
#include <sys/wait.h>
#include <unistd.h>

#define MUST(holds) (errno = 0, (holds) || (fprintf(stderr, "%s: %m\n", #holds), has_failed = 1))
// For calls that a signal ends at home too, in spite of SA_RESTART.
#define AGAIN TEMP_FAILURE_RETRY

static _Atomic int has_failed, signals;
static int parent;
static struct stat folder;
static char place[256];

static void files(const char *name, const char *other, long turn) {
    struct stat found;
    struct statfs disk;
    long back, *mapped;
    int file;
    DIR *names;
    MUST((file = open(name, O_RDWR | O_CREAT | O_EXCL, 0600)) >= 0);
    MUST(write(file, &turn, sizeof turn) == sizeof turn);
    MUST(!fstat(file, &found) && found.st_dev == folder.st_dev && found.st_size == sizeof turn);
    MUST(!flock(file, LOCK_EX | LOCK_NB));
    MUST(!lockf(file, F_TLOCK, 0));
    MUST(!rename(name, other));
    MUST(pread(file, &back, sizeof back, 0) == sizeof back && back == turn);
    MUST((mapped = mmap(0, 8, PROT_READ, MAP_PRIVATE, file, 0)) != MAP_FAILED && *mapped == turn && !munmap(mapped, 8));
    MUST(!fstatfs(file, &disk));
    MUST(!close(file));
    MUST(!unlink(other));
    MUST(!mkdir(name, 0700));
    MUST((names = opendir(name)) && readdir(names) && !closedir(names));
    MUST(!rmdir(name));
    for (int look = 0; look < 20; look++)
        MUST(!stat(".", &found) && found.st_dev == folder.st_dev && found.st_ino == folder.st_ino);
    MUST(!stat("/proc/self/mounts", &found));
}

static void relations(long turn) {
    int child, status, pair[2];
    long back;
    MUST(write(1, &turn, sizeof turn) == sizeof turn);
    if (turn % 2) MUST(AGAIN(poll(&(struct pollfd){0, POLLIN}, 1, -1)) == 1);
    MUST(read(0, &back, sizeof back) == sizeof back && back == turn);
    MUST(!ioctl(0, FIONREAD, &status));
    MUST(!isatty(0) && errno == ENOTTY);
    MUST(getppid() == parent);
    MUST(!kill(parent, 0));
    MUST(getpgid(parent) >= 0);
    MUST(!socketpair(AF_UNIX, SOCK_STREAM, 0, pair) && !close(pair[0]) && !close(pair[1]));
    MUST((child = fork()) >= 0);
    if (!child) _exit(7);
    MUST(waitpid(child, &status, 0) == child && status == 7 << 8);
    MUST(!(errno = posix_spawn(&child, "/bin/false", 0, 0, (char *[]){"false", 0}, 0)));
    MUST(waitpid(child, &status, 0) == child && status == 1 << 8);
}

static void talk(struct sockaddr *at, socklen_t length, long turn) {
    int server, near, far;
    long back;
    MUST((server = socket(at->sa_family, SOCK_STREAM, 0)) >= 0 && (near = socket(at->sa_family, SOCK_STREAM, 0)) >= 0);
    MUST(!setsockopt(server, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int)));
    MUST(!bind(server, at, length));
    MUST(!listen(server, 1) && !getsockname(server, at, &length));
    MUST(!connect(near, at, length) && (far = accept(server, 0, 0)) >= 0);
    MUST(write(near, &turn, sizeof turn) == sizeof turn && read(far, &back, sizeof back) == sizeof back && back == turn);
    MUST(!close(near) && !close(far) && !close(server));
}

static void sockets(long turn) {
    // Any port, and one that the program has had before.
    struct sockaddr_in port = {AF_INET, turn % 2 ? 0 : htons(2000 + getpid() % 20000), {htonl(INADDR_LOOPBACK)}};
    struct sockaddr_un path = {AF_UNIX, "socket"};
    talk((void *)&port, sizeof port, turn);
    talk((void *)&path, sizeof path, turn);
    MUST(!unlink("socket"));
}

static void watch(void) {
    static int events;
    struct inotify_event event;
    int number;
    MUST(events || (events = inotify_init1(IN_CLOEXEC)) >= 0);
    MUST((number = inotify_add_watch(events, "begun", IN_ATTRIB)) >= 0 && !chmod("begun", 0700));
    MUST(read(events, &event, sizeof event) == sizeof event && event.wd == number && event.mask & IN_ATTRIB);
    MUST(!inotify_rm_watch(events, number));
    MUST(read(events, &event, sizeof event) == sizeof event && event.mask == IN_IGNORED);
}

static void semaphore(void) {
    int set;
    MUST((set = semget(IPC_PRIVATE, 1, 0600)) >= 0);
    MUST(!semop(set, &(struct sembuf){0, 1}, 1) && semctl(set, 0, GETVAL) == 1);
    MUST(!semctl(set, 0, IPC_RMID));
}

static void write_through_memory(long turn) {
    long back, *mapped;
    int file;
    MUST((file = open("mapped", O_RDWR | O_CREAT | O_CLOEXEC, 0600)) >= 0 && !ftruncate(file, sizeof turn));
    MUST((mapped = mmap(0, sizeof turn, PROT_WRITE, MAP_SHARED, file, 0)) != MAP_FAILED && *mapped == turn);
    ++*mapped;
    MUST(!munmap(mapped, sizeof turn) && read(file, &back, sizeof back) == sizeof back && back == turn + 1 && !close(file));
}

// Both threads count in one file, under a lock for which they wait.
static void count(void) {
    static long counted;
    long found = 0;
    int file;
    MUST((file = open("count", O_RDWR | O_CREAT, 0600)) >= 0 && !flock(file, LOCK_EX));
    MUST(read(file, &found, sizeof found) >= 0 && found == counted);
    counted++;
    MUST(pwrite(file, &counted, sizeof counted, 0) == sizeof counted && !close(file));
}

static void clocks(void) {
    static __thread double last[3];
    for (int which = 0; which < 3; which++) {
        struct timespec now;
        clock_gettime((int[]){CLOCK_MONOTONIC, CLOCK_PROCESS_CPUTIME_ID, CLOCK_THREAD_CPUTIME_ID}[which], &now);
        double seconds = now.tv_sec + now.tv_nsec / 1e9;
        if (which == 0) MUST(seconds >= last[0]);
        if (which == 1) MUST(seconds >= last[1]);
        if (which == 2) MUST(seconds >= last[2]);
        last[which] = seconds;
    }
}

static void *look(void *unused) {
    struct stat found;
    char path[sizeof place];
    MUST(!stat("begun/..", &found) && found.st_dev == folder.st_dev);
    MUST(getcwd(path, sizeof path) && !strcmp(path, place));
    return 0;
}

static void look_in_new_thread(void) {
    pthread_t thread;
    MUST(!(errno = pthread_create(&thread, 0, look, 0)) && !pthread_join(thread, 0));
}

static void on_signal(int signal) {
    int before = errno;
    if (++signals % 8 == 0) look(0);
    errno = before;
}

static int goes_on(void) { return access("end", F_OK); }

static void *second(void *unused) {
    for (long turn = 0; goes_on(); turn++) files("c", "d", turn), count(), clocks(), look_in_new_thread(), watch(), semaphore();
    return 0;
}

int main(void) {
    pthread_t thread;
    parent = getppid();
    MUST(!stat(".", &folder) && getcwd(place, sizeof place) && !mkdir("begun", 0700));
    sigaction(SIGALRM, &(struct sigaction){.sa_handler = on_signal, .sa_flags = SA_RESTART}, 0);
    setitimer(ITIMER_REAL, &(struct itimerval){{0, 2000}, {0, 2000}}, 0);
    pthread_create(&thread, 0, second, 0);
    for (long turn = 0; goes_on(); turn++) files("a", "b", turn), count(), clocks(), relations(turn), sockets(turn), write_through_memory(turn);
    pthread_join(thread, 0);
    return has_failed;
}
