// Uses POSIX semaphores from children that are moved without their parent. Each child writes its PID to the file `pids`.
// `calls`: one child checks each function after the file `on` has appeared. `count`: three children count until then.
#define _GNU_SOURCE
#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static sem_t *lock, *tally;
static int counter;

static int exists(const char *name) { return access(name, F_OK) == 0; }
static void await(const char *name) { while (!exists(name)) usleep(10000); }
static void nothing(int signal) {}
static void post(int signal) { assert(sem_post(tally) == 0); }

static void on_alarm(void (*handler)(int), int flags, int first_us, int every_us) {
    sigaction(SIGALRM, &(struct sigaction){.sa_handler = handler, .sa_flags = flags}, NULL);
    ualarm(first_us, every_us);
}

static int64_t now(clockid_t clock) {
    struct timespec time;
    clock_gettime(clock, &time);
    return time.tv_sec * 1000000000 + time.tv_nsec;
}

static int wait_within(sem_t *semaphore, clockid_t clock, int64_t ms) {
    int64_t end = now(clock) + ms * 1000000;
    int error = sem_clockwait(semaphore, clock, &(struct timespec){end / 1000000000, end % 1000000000}) ? errno : 0;
    assert(error != ETIMEDOUT || now(clock) >= end);
    return error;
}

// The registers, the flags and the memory after an instruction, as one number.
#define RUN(name, base, text)                                                                                      \
    static uint64_t name(volatile uint64_t *word, uint64_t value, uint64_t operand) {                              \
        __sync_fetch_and_add(word, value - *word);                                                                 \
        register volatile uint64_t *at asm(base) = word;                                                           \
        register uint64_t r9 asm("r9") = operand;                                                                  \
        uint64_t rax = operand, flags;                                                                             \
        asm volatile("add $3, %%r9;" text "; pushf; pop %2" : "+a"(rax), "+r"(r9), "=r"(flags) : "r"(at) : "memory", "cc"); \
        return ((rax * 31 + r9) * 31 + (flags & 0x8d5)) * 31 + *word;                                              \
    }
RUN(mov4, "rsi", "mov 4(%3), %%r9d")
RUN(add4, "r12", "lock add %%eax, (%3)")
RUN(add8, "r13", "lock add %%rax, (%3)")
RUN(sub8, "rbx", "lock sub %%r9, (%3)")
RUN(xadd4, "r12", "lock xadd %%r9d, 4(%3)")
RUN(xadd8, "rdi", "lock xadd %%rax, (%3)")
RUN(swap4, "r15", "lock cmpxchg %%r9d, (%3)")
RUN(swap8, "rdx", "lock cmpxchg %%r9, (%3)")

// Compares accesses to the unused end of a semaphore with what the CPU does to ordinary memory.
static void instructions(void) {
    uint64_t (*all[])(volatile uint64_t *, uint64_t, uint64_t) = {mov4, add4, add8, sub8, xadd4, xadd8, swap4, swap8};
    uint64_t own = 0, values[] = {1, -1, INT64_MAX, 0x8000000080000000};
    for (int n = 0; n < 8 * 4 * 4; n++) {
        uint64_t value = values[n % 4], operand = values[n / 4 % 4];
        assert(all[n / 16]((uint64_t *)tally + 3, value, operand) == all[n / 16](&own, value, operand));
    }
}

static void *sleeper(void *semaphore) { return (void *)(long)sem_wait(semaphore); }

static void calls(void) {
    int value, status;
    pthread_t other;
    void *result;
    await("on");
    instructions();
    assert(sem_getvalue(lock, &value) == 0 && value == 1);
    assert(sem_trywait(lock) == 0 && sem_trywait(lock) == -1 && errno == EAGAIN);
    assert(wait_within(lock, CLOCK_REALTIME, 30) == ETIMEDOUT && wait_within(lock, CLOCK_MONOTONIC, 30) == ETIMEDOUT);
    on_alarm(nothing, 0, 50000, 50000);
    assert(sem_wait(lock) == -1 && errno == EINTR);
    on_alarm(nothing, SA_RESTART, 50000, 50000);
    assert(wait_within(lock, CLOCK_REALTIME, 999000) == EINTR);
    on_alarm(post, SA_RESTART, 100000, 0);
    assert(sem_wait(tally) == 0);
    pthread_create(&other, NULL, sleeper, lock);
    usleep(50000);
    assert(pthread_cancel(other) == 0 && pthread_join(other, &result) == 0 && result == PTHREAD_CANCELED);
    for (int is_killed = 0; is_killed < 2; is_killed++) {
        pid_t child = fork();
        if (child == 0) exit(sem_wait(tally));
        usleep(50000);
        assert(kill(child, SIGSTOP) == 0 && waitpid(child, &status, WUNTRACED) == child && kill(child, SIGCONT) == 0);
        usleep(50000);
        assert((is_killed ? kill(child, SIGKILL) : sem_post(tally)) == 0);
        assert(wait(&status) == child && status == is_killed * SIGKILL);
    }
    // Signals come faster than home can answer.
    if (fork() == 0) exit(usleep(100000) || sem_post(tally));
    on_alarm(nothing, SA_RESTART, 100, 100);
    assert(sem_wait(tally) == 0);
    ualarm(0, 0);
    assert(wait(&status) > 0 && status == 0);
    // Only home can make the next two accesses.
    close(creat("stores", 0666));
    await("stores.on");
    ((volatile char *)tally)[31] = 'x';
    close(creat("waits", 0666));
    await("waits.on");
    assert(syscall(SYS_futex, tally, FUTEX_WAIT, 1, NULL) == -1 && errno == EAGAIN);
    putchar(((char *)tally)[31]);
}

static void *count_on(void *is_timed) {
    while (!exists("on")) {
        int count = 0;
        if (is_timed ? wait_within(lock, CLOCK_MONOTONIC, 5) : sem_wait(lock)) {
            assert(is_timed && (errno == EINTR || errno == ETIMEDOUT));
            continue;
        }
        pread(counter, &count, sizeof count, 0);
        count++;
        usleep(500);
        assert(pwrite(counter, &count, sizeof count, 0) == sizeof count && sem_post(tally) == 0 && sem_post(lock) == 0);
        usleep(20000);
    }
    return NULL;
}

static void count(void) {
    pthread_t other;
    on_alarm(nothing, SA_RESTART, 7000, 7000);
    counter = open("counter", O_RDWR);
    pthread_create(&other, NULL, count_on, "");
    count_on(NULL);
    pthread_join(other, NULL);
}

int main(int length, char **words) {
    int counts = strcmp(words[1], "count") == 0, status, counted = 0, posted, left;
    lock = sem_open("/lock", O_CREAT | O_EXCL, 0600, 1);
    tally = sem_open("/tally", O_CREAT | O_EXCL, 0600, 0);
    sem_unlink("/tally");
    close(creat("counter", 0666));
    for (int n = 0; n < (counts ? 3 : 1); n++) {
        if (fork() != 0) continue;
        dprintf(open("pids", O_CREAT | O_WRONLY | O_APPEND, 0666), "%d\n", getpid());
        (counts ? count : calls)();
        return 0;
    }
    while (wait(&status) > 0) assert(status == 0);
    read(open("counter", O_RDONLY), &counted, sizeof counted);
    sem_getvalue(tally, &posted);
    sem_getvalue(lock, &left);
    assert(counted == posted && (counted > 0) == counts && left == counts);
    return sem_unlink("/lock");
}
