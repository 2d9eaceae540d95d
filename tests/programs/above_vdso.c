// Reads the clock until a signal meets it in the vDSO. The handler then makes the file `ready`, and waits for ever.
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <sys/auxv.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static unsigned long vdso;

static void tick(int signal, siginfo_t *info, void *context) {
    (void)signal, (void)info;
    if (((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP] - vdso < 8192) {
        close(creat("ready", 0644));
        for (;;) pause();
    }
}

int main(void) {
    vdso = getauxval(AT_SYSINFO_EHDR);
    sigaction(SIGALRM, &(struct sigaction){.sa_sigaction = tick, .sa_flags = SA_SIGINFO}, 0);
    setitimer(ITIMER_REAL, &(struct itimerval){{0, 1000}, {0, 1000}}, 0);
    for (struct timespec now;;) clock_gettime(CLOCK_MONOTONIC, &now);
}
