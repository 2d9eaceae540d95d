// A parent whose children are killed from outside, as by a user or for lack of memory. It replaces each one.
//
// Children named "casualty" may be killed at any moment. The parent and the other children must never notice more than such an
// end. The program runs beside a copy of sleep(1) of that name, until the file `end` is there.
// The file `killed` lists PIDs whose ends must come.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#define CHECK(fact) \
    if (!(fact)) fprintf(stderr, "%d, line %d: %s: %m\n", getpid(), __LINE__, #fact), _exit(1)

enum { CHILDREN = 7, BYSTANDERS = 2, PAGES = 256, WORDS = 512 };

// Each child has an end of a pipe or of a socket pair, which is closed when the child is gone.
static struct { pid_t pid; int line; char kind; } children[CHILDREN];
static long own[PAGES][WORDS];
static long (*shared)[WORDS];

// Counts in private memory, and compares that with a count in shared memory.
static void count(int slot) {
    static long turn;
    CHECK(own[turn % PAGES][0]++ == turn / PAGES && shared[slot][0]++ == turn);
    turn++;
}

static void *look(void *nothing) {
    for (struct stat found;; usleep(10000)) CHECK(stat("lock", &found) == 0);
    return nothing;
}

static void *end_soon(void *nothing) {
    usleep(getpid() * 7919L % 1500000);
    raise(SIGKILL);
    return nothing;
}

static void work(char kind, int slot) {
    int lock = open("lock", O_RDWR | O_CLOEXEC);
    pthread_t thread;
    pid_t child;
    CHECK(lock >= 0);
    for (int made = 0; strchr("te", kind) && made < 3; made++) CHECK(pthread_create(&thread, 0, look, 0) == 0);
    if (kind == 'e') CHECK(pthread_create(&thread, 0, end_soon, 0) == 0);
    if (kind == 'x') CHECK(execl("./casualty", "casualty", "1000", NULL) == 0);
    if (kind == 'g') CHECK(setpgid(0, 0) == 0);
    if (kind == 'z' && fork() == 0) _exit(0);
    if (kind == 's') raise(SIGSTOP);
    for (;; usleep(5000)) {
        count(slot);
        if (kind == 'l') CHECK(lockf(lock, F_LOCK, 0) == 0 && usleep(1000) == 0 && lockf(lock, F_ULOCK, 0) == 0);
        if (kind == 'k') CHECK(flock(lock, LOCK_EX) == 0 && usleep(1000) == 0 && flock(lock, LOCK_UN) == 0);
        if (kind == 'f' && fork() == 0) usleep(300000), _exit(0);
        if (kind == 'v') posix_spawn(&child, "./casualty", 0, 0, (char *[]){"casualty", "0.05", 0}, 0);
        if (kind == 'f' || kind == 'v') wait(0);
    }
}

static void start(int slot, char kind) {
    int ends[2];
    CHECK((rand() % 2 ? pipe(ends) : socketpair(AF_UNIX, SOCK_STREAM, 0, ends)) == 0);
    shared[slot][0] = 0;
    pid_t pid = fork();
    CHECK(pid >= 0);
    if (pid == 0) {
        prctl(PR_SET_NAME, slot < BYSTANDERS ? "bystander" : "casualty");
        work(kind, slot);
    }
    close(ends[1]);
    children[slot].pid = pid, children[slot].line = ends[0], children[slot].kind = kind;
}

// Waits for a child that was killed, if there is one. Returns its slot, or -1.
static int bury(int options) {
    int status, slot = 0;
    pid_t pid = waitpid(-1, &status, options);
    CHECK(pid >= 0);
    if (pid == 0) return -1;
    while (slot < CHILDREN && children[slot].pid != pid) slot++;
    CHECK(slot < CHILDREN);
    if (status != SIGKILL) fprintf(stderr, "%d of kind %c has status %#x\n", pid, children[slot].kind, status), _exit(1);
    CHECK(read(children[slot].line, &status, 1) == 0 && close(children[slot].line) == 0);
    return slot;
}

int main(void) {
    const char *kinds = "ptxgzslkfve";
    int buried = 0;
    shared = mmap(0, CHILDREN * sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    close(creat("lock", 0666));
    for (int slot = 0; slot < CHILDREN; slot++) start(slot, "pt"[slot % 2]);
    close(creat("begun", 0666));
    while (access("end", F_OK) != 0) {
        int slot = bury(WNOHANG);
        CHECK(slot < 0 || slot >= BYSTANDERS);
        if (slot < 0) usleep(10000);
        else start(slot, kinds[buried++ % strlen(kinds)]);
    }
    // No kill at home was lost.
    FILE *killed = fopen("killed", "r");
    for (pid_t pid; killed && fscanf(killed, "%d", &pid) == 1;)
        for (int slot = 0; slot < CHILDREN; slot++)
            while (children[slot].pid == pid) start(bury(0), 'p');
    // No bystander was left standing.
    for (int slot = 0; slot < BYSTANDERS; slot++)
        for (long before = shared[slot][0]; *(volatile long *)shared[slot] == before;) usleep(1000);
    for (int slot = 0; slot < CHILDREN; slot++) CHECK(kill(children[slot].pid, SIGKILL) == 0);
    for (int slot = 0; slot < CHILDREN; slot++) bury(0);
    // The locks have ended with their holders.
    int lock = open("lock", O_RDWR);
    CHECK(lockf(lock, F_LOCK, 0) == 0 && flock(lock, LOCK_EX) == 0);
    printf("%d\n", buried);
}
