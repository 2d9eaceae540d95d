// Changes a file in many ways, and at once reads it in many ways. Prints each pair of ways that has given wrong bytes.
// Descriptor 3 has the file, and its position is shared with a shell. With an argument, the program is the writer at home instead.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <unistd.h>

enum { SHARED = 3, FIRST = 9000, MOST = 20000, TURNS = 6 };
enum { BY_SHARED, BY_OWN, BY_NEW, BY_COPY, BY_HOME, WRITERS };
enum { OWN, POSITION, NEW, MAPPING, SENDFILE, NEW_SENDFILE, SPLICE, COPY, SEEK, UNREAD, READERS };
struct change { off_t at, length, byte; };
static char wanted[MOST], got[MOST];
static int own, scratch, ends[2], orders, answers;

static void change_by(int way, struct change change) {
    int new = way == BY_NEW ? open("file", O_WRONLY) : -1;
    char *bytes = memset(wanted + change.at, change.byte, change.length);
    if (way == BY_HOME) {
        write(orders, &change, sizeof change);
        read(answers, got, 1);
    } else if (way == BY_COPY) {
        pwrite(scratch, bytes, change.length, 0);
        copy_file_range(scratch, &(off_t){0}, own, &change.at, change.length, 0);
    } else {
        pwrite(way == BY_SHARED ? SHARED : way == BY_OWN ? own : new, bytes, change.length, change.at);
    }
    close(new);
}

// Reads the whole file, and returns its length.
static int read_by(int way, int fd) {
    struct stat about;
    off_t at = 0;
    int unread;
    switch (way) {
    case MAPPING:
        fstat(fd, &about);
        char *mapped = mmap(NULL, about.st_size, PROT_READ, MAP_PRIVATE, fd, 0);
        memcpy(got, mapped, about.st_size);
        munmap(mapped, about.st_size);
        return about.st_size;
    case SENDFILE:
    case NEW_SENDFILE:
        return read(ends[0], got, sendfile(ends[1], fd, &at, MOST));
    case SPLICE:
        return read(ends[0], got, splice(fd, &at, ends[1], NULL, MOST, 0));
    case COPY:
        while (copy_file_range(fd, &at, scratch, &(off_t){at}, MOST, 0) > 0) {}
        return pread(scratch, got, at, 0);
    case SEEK:
        return pread(fd, got, lseek(fd, 0, SEEK_END), 0);
    case UNREAD:
        lseek(fd, 0, SEEK_SET);
        ioctl(fd, FIONREAD, &unread);
        return pread(fd, got, unread, 0);
    default:
        return pread(fd, got, MOST, 0);
    }
}

static void try_pair(int writer, int reader, int appends) {
    int length = FIRST, wrong = 0, opens = reader == NEW || reader == MAPPING || reader == NEW_SENDFILE;
    ftruncate(own, 0);
    change_by(BY_OWN, (struct change){0, FIRST, 1});
    for (int turn = 0; turn < TURNS; turn++) {
        struct change change = {appends ? length : rand() % 8000, 1 + rand() % 900, 2 + turn};
        change_by(writer, change);
        length += appends * change.length;
        int fd = opens ? open("file", O_RDONLY) : reader == POSITION ? SHARED : own;
        wrong += read_by(reader, fd) != length || memcmp(got, wanted, length) != 0;
        if (opens) close(fd);
    }
    if (wrong) printf("writer %d, reader %d, appends %d: %d wrong\n", writer, reader, appends, wrong);
}

int main(int count, char **words) {
    int is_home = count > 1;
    while (!is_home && access("moved", F_OK) != 0) usleep(10000);
    orders = open("orders", is_home ? O_RDONLY : O_WRONLY);
    answers = open("answers", is_home ? O_WRONLY : O_RDONLY);
    for (struct change change; is_home; write(answers, "", 1)) {
        if (read(orders, &change, sizeof change) <= 0) return 0;
        change_by(BY_NEW, change);
    }
    own = open("file", O_RDWR);
    scratch = open("scratch", O_RDWR | O_CREAT, 0600);
    pipe(ends);
    for (int pair = 0; pair < WRITERS * READERS * 2; pair++) try_pair(pair / 2 / READERS, pair / 2 % READERS, pair % 2);
    puts("done");
}
