// Compares the numbers of an open file of its $TMPDIR with the first ones, until the file `close` is there.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

int main(void) {
    struct stat first, now;
    int fd = openat(open(getenv("TMPDIR"), O_PATH | O_DIRECTORY), "held", O_CREAT | O_RDWR, 0600);
    close(fd - 1);
    if (fstat(fd, &first)) return 1;
    dprintf(1, "ready\n");
    while (access("close", F_OK))
        if (fstat(fd, &now) || now.st_dev != first.st_dev || now.st_ino != first.st_ino) return 2;
    close(fd);
    dprintf(1, "closed\n");
    while (access("end", F_OK)) usleep(20000);
    return 0;
}
