// Changes one thing over and over, and checks it each time, until it has left the PID namespace $AT_HOME. Then it
// prints the name of that thing. It needs /srv/N/number, which holds N, and itself as /srv/N.out, for N of 0 and 1.
#include <assert.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static const char *const folders[] = {"/srv/0", "/srv/1"}, *const programs[] = {"/srv/0.out", "/srv/1.out"};

static int leads_to(const char *link, const char *name) {
    char found[64] = "";
    assert(readlink(link, found, sizeof found - 1) > 0);
    return !strcmp(found, name);
}

static long now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

// Computes for about as long as the steps of a move take.
static void compute(int round) {
    for (long end = now_us() + 1000 * (1 + (round + getpid()) % 12); now_us() < end;) {}
}

int main(int count, char **words) {
    const char *change = words[1];
    const int first_group = getpgrp();
    int is_last = 0;
    alarm(100);
    for (int round = count > 2 ? atoi(words[2]) : 0; !is_last; round++) {
        const int n = round % 2;
        char text[32];
        is_last = !leads_to("/proc/self/ns/pid", getenv("AT_HOME")) || round > 40;
        if (!strcmp(change, "directory")) {
            assert(!chdir(folders[n]));
            compute(round);
            int file = open("number", O_RDONLY);
            assert(read(file, text, 1) == 1 && text[0] == '0' + n && !close(file));
        } else if (!strcmp(change, "mapping")) {
            sprintf(text, "%s/number", folders[n]);
            int file = open(text, O_RDONLY);
            char *mapped = mmap((void *)0x10000000, 1, PROT_READ, MAP_PRIVATE | MAP_FIXED, file, 0);
            assert(!close(file));
            compute(round);
            assert(*mapped == '0' + n);
        } else if (!strcmp(change, "group")) {
            assert(!setpgid(0, n ? first_group : 0));
            compute(round);
            assert(getpgrp() == (n ? first_group : getpid()));
        } else if (!strcmp(change, "child")) {
            int status, child = fork();
            if (!child) {
                compute(round);
                _exit(n);
            }
            compute(round);
            assert(waitpid(child, &status, 0) == child && status == n << 8);
            compute(round);
        } else {
            compute(round);
            assert(leads_to("/proc/self/exe", programs[n]));
            sprintf(text, "%d", round + 1);
            assert(is_last || !execl(programs[!n], programs[!n], change, text, NULL));
        }
    }
    return puts(change) < 0;
}
