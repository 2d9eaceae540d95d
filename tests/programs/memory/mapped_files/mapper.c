// Maps a file shared and uses it, by orders from the FIFO "orders". Each order gets one line in the FIFO "answers".
//   map NAME r|w|p   for reading, for writing, or for reading and then writable by mprotect(2)
//   get, put CHARACTER, fill, unmap, end
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

int main(void) {
    FILE *orders = fopen("orders", "r+"), *answers = fopen("answers", "r+");
    char line[200], name[200], how, *memory = NULL;
    size_t size = 0;
    while (fgets(line, sizeof line, orders) && strcmp(line, "end\n")) {
        char answer = '.';
        if (sscanf(line, "map %199s %c", name, &how) == 2) {
            int file = open(name, how == 'r' ? O_RDONLY : O_RDWR);
            size = lseek(file, 0, SEEK_END);
            memory = mmap(NULL, size, how == 'w' ? PROT_READ | PROT_WRITE : PROT_READ, MAP_SHARED, file, 0);
            if (memory == MAP_FAILED || (how == 'p' && mprotect(memory, size, PROT_READ | PROT_WRITE))) return 1;
            close(file);
        } else if (sscanf(line, "put %c", &how) == 1) {
            *memory = how;
        } else if (!strcmp(line, "get\n")) {
            answer = *memory;
        } else if (!strcmp(line, "fill\n")) {
            memset(memory, 'x', size);
        } else if (!strcmp(line, "unmap\n")) {
            munmap(memory, size);
        }
        fprintf(answers, "%c\n", answer);
        fflush(answers);
    }
}
