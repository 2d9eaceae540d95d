#include <alloca.h>
#include <unistd.h>
static volatile long *pages[1 << 15];
int main(void) {
    long count = 0;
    for (; access("end", F_OK); usleep(200))
        if (count < 1 << 15) pages[count] = alloca(4096), *pages[count] = count + 1, count++;
    while (count--)
        if (*pages[count] != count + 1) return 1;
}
