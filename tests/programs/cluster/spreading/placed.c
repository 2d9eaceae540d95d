// Computes until it has left the PID namespace $AT_HOME. Then it prints a byte from the end of its library, which it has
// not read before, and runs the command that it is given.
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#ifdef NUMBER
const char bytes[NUMBER << 17] = {[(NUMBER << 17) - 1] = NUMBER};
volatile size_t last = sizeof bytes - 1;

int last_byte(void) { return bytes[last]; }
#else
int last_byte(void);

int main(int count, char **words) {
    char place[64] = "";
    alarm(100);
    while (readlink("/proc/self/ns/pid", place, sizeof place - 1) > 0 && !strcmp(place, getenv("AT_HOME"))) {}
    dprintf(1, "%d ", last_byte());
    return count > 1 ? execvp(words[1], words + 1) : 0;
}
#endif
