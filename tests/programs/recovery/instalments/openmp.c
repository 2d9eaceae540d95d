#include <stdio.h>
#include <unistd.h>
int main(void) {
    for (long n = 1; access("end", F_OK); n++, usleep(20000)) {
        long sum = 0;
        #pragma omp parallel for num_threads(3) reduction(+ : sum)
        for (long i = 0; i < n; i++) sum += n;
        printf("%ld\n", sum), fflush(stdout);
    }
}
