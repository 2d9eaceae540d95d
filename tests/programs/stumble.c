// A library that holds threads up at random places, as a busy machine does now and then. See tests/stumbling.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <sys/syscall.h>
#include <time.h>
#include <x86intrin.h>

// Sleeps in one of so many calls, for 30 us to LONGEST_MS. Raw clones come here too, so no state and no errno is used.
static void stumble(unsigned one_in) {
    uint64_t dice = __rdtsc() * 0x9e3779b97f4a7c15;
    dice = (dice ^ dice >> 32) * 0xd6e8feb86659fd93;
    if ((dice >> 32) % one_in) return;
    long ns = LONGEST_MS * 1000000L >> (dice >> 8 & 0xffff) % 11, result = SYS_nanosleep;
    struct timespec pause = {ns / 1000000000, ns % 1000000000};
    __asm__ volatile("syscall" : "+a"(result) : "D"(&pause), "S"(0L) : "rcx", "r11", "memory");
}

// The functions take up to seven words, and further ones do them no harm.
#define AROUND(name)                                                                 \
    static long (*real_##name)(long, ...);                                           \
    __attribute__((constructor)) static void find_##name(void) {                     \
        real_##name = dlsym(RTLD_NEXT, #name);                                       \
    }                                                                                \
    long name(long a, long b, long c, long d, long e, long f, long g) {              \
        stumble(ONE_IN);                                                             \
        long result = real_##name(a, b, c, d, e, f, g);                              \
        stumble(ONE_IN);                                                             \
        return result;                                                               \
    }

AROUND(read) AROUND(write) AROUND(writev) AROUND(pread) AROUND(pwrite) AROUND(close) AROUND(open64) AROUND(openat)
AROUND(send) AROUND(recv) AROUND(sendmsg) AROUND(recvmsg) AROUND(poll) AROUND(ioctl) AROUND(statx) AROUND(syscall)
AROUND(ptrace) AROUND(waitpid) AROUND(waitid) AROUND(kill)

// Memory is freed nearly everywhere, also between two locks with no system call between them.
void free(void *memory) {
    extern void __libc_free(void *);
    stumble(4 * ONE_IN);
    __libc_free(memory);
}
