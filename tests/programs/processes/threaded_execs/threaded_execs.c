// Executes itself again and again, while its other threads are in calls that the exec has to end. The argument is the number of
// programs so far. It ends when the file `end` is there.
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

enum { EXECUTES, READS, WRITES, OPENS, STATS, THREADS = 12 };
static char *program;
static long turn;

static void *work(void *number) {
    static char bytes[1 << 17];
    char next[24];
    struct stat about;
    // Each thread has each role in turn, the first one too.
    switch (((long)number + turn) % THREADS) {
    case EXECUTES:
        usleep(turn % 7 * 1000);
        sprintf(next, "%ld", turn + 1);
        execl(turn % 5 ? program : "/proc/self/exe", program, next, NULL);
        break;
    case READS:
        read(open("empty", O_RDWR | O_CLOEXEC), bytes, 1);
        break;
    case WRITES:
        for (int fd = open("full", O_RDWR | O_CLOEXEC); write(fd, bytes, sizeof bytes) > 0;) {}
        break;
    case OPENS:
        open("lonely", O_RDONLY | O_CLOEXEC);
        break;
    case STATS:
        while (stat("empty", &about) == 0) {}
        break;
    default:
        pause();
    }
    printf("role %ld has ended: %m\n", ((long)number + turn) % THREADS);
    exit(1);
}

int main(int count, char **words) {
    program = words[0];
    turn = atol(words[count - 1]);
    // The file's length tells how far the program has come.
    if (ftruncate(open("turns", O_WRONLY | O_CREAT | O_CLOEXEC, 0644), turn) != 0) return 2;
    if (access("end", F_OK) == 0) return 0;
    pthread_t thread;
    for (long number = 1; number < THREADS; number++) pthread_create(&thread, NULL, work, (void *)number);
    work(0);
}
