// players SEED ROUNDS UID [job]: six processes make random calls on the files of the working folder, and note each result in
// ../log.N. The same seed gives the same notes, wherever the processes run.
//
// Player 0 is a stranger. It starts the others, which with `job` are a job whose workers it sends to other nodes in each round.
// A round has turns (calls.c) and then races (races.c). All players know the order of the turns. One tells the next by a pipe, a
// socket, a signal, a lock or a name, and says nothing else meanwhile: any message may bring a host's cache up to date.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <setjmp.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/sendfile.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <sys/xattr.h>
#include <unistd.h>

#define COUNT(array) (sizeof(array) / sizeof *(array))
#define ONE_OF(...) ((long[]){__VA_ARGS__}[below(COUNT(((long[]){__VA_ARGS__})))])
#define MUST(call) must((long)(call), #call)
#define PATIENTLY(call) must(TEMP_FAILURE_RETRY(call), #call)

// The head stays at home. The last worker is a child of the one before it, and moves with that.
enum { STRANGER, HEAD, WORKER, PLAYERS = 6 };
enum { PAGE = 4096, TURNS = 60, TICKETS = 48, SECONDS_OF_A_ROUND = 150 };
// The descriptors that all inherit. The pipes and sockets are pairs, one for each player.
enum { SHARED = 20, RECORDS = 25, LINES, REPORTS = 28, PIPES = 30, SOCKETS = 50 };

static int me, round_now, step;
static pid_t pids[PLAYERS];
static uint64_t seed, dice;
static FILE *notes;

static void fail(const char *format, ...) {
    va_list words;
    va_start(words, format);
    fprintf(stderr, "player %d, round %d, after step %d: ", me, round_now, step);
    vfprintf(stderr, format, words);
    fputc('\n', stderr);
    if (notes) fflush(notes);
    if (me != STRANGER) kill(pids[STRANGER], SIGTERM);
    _exit(1);
}

static long must(long result, const char *call) {
    if (result == -1) fail("%s: %m", call);
    return result;
}

// splitmix64
static uint64_t below(uint64_t limit) {
    uint64_t x = dice += 0x9e3779b97f4a7c15;
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
    x = (x ^ x >> 27) * 0x94d049bb133111eb;
    return (x ^ x >> 31) % limit;
}

// Gives the dice the state that all players have for this purpose.
static void shake(char purpose, uint64_t number) { dice = seed << 40 ^ number << 8 ^ purpose; }

// A short text, which lasts for some further calls.
static char *text(const char *format, ...) {
    static char texts[8][100];
    static unsigned next;
    va_list words;
    va_start(words, format);
    vsnprintf(texts[++next % 8], 100, format, words);
    return texts[next % 8];
}

static void put(const char *name, const void *bytes, size_t length) {
    int fd = MUST(open(name, O_WRONLY | O_CREAT | O_TRUNC, 0644));
    if (write(fd, bytes, length) != (ssize_t)length) fail("writing %s: %m", name);
    MUST(close(fd));
}

static void open_as(int wanted, int fd) { MUST(dup2(MUST(fd), wanted)), close(fd); }

static int lock_byte(int fd, int command, int type, int at) {
    return fcntl(fd, command, &(struct flock){.l_type = type, .l_start = at, .l_len = 1});
}

// Waits for a lock of one of the three kinds, or ends it.
static void lock(int fd, int kind, int takes) {
    if (kind == 0) PATIENTLY(flock(fd, takes ? LOCK_EX : LOCK_UN));
    else PATIENTLY(lock_byte(fd, kind == 1 ? F_SETLKW : F_OFD_SETLKW, takes ? F_WRLCK : F_UNLCK, 0));
}

static void tell(int channels, int player) { PATIENTLY(write(channels + 2 * player + 1, "", 1)); }
static void hear(int channels) { PATIENTLY(read(channels + 2 * me, &(char){0}, 1)); }

// Waits for all players. The stranger gets the sums of their `counts`, and runs `meanwhile` before they go on.
static void meet(int counts[TICKETS], void (*meanwhile)(void)) {
    int theirs[TICKETS] = {0};
    if (me != STRANGER) {
        PATIENTLY(write(REPORTS + 1, counts ?: theirs, sizeof theirs));
        return hear(PIPES);
    }
    for (int player = HEAD; player < PLAYERS; player++) {
        PATIENTLY(read(REPORTS, theirs, sizeof theirs));
        for (int at = 0; counts && at < TICKETS; at++) counts[at] += theirs[at];
    }
    if (meanwhile) meanwhile();
    for (int player = HEAD; player < PLAYERS; player++) tell(PIPES, player);
}

#include "calls.c"
#include "races.c"

enum way { BY_PIPE, BY_SOCKET, BY_SIGNAL, BY_NAME, BY_LOCK, WAYS };
static const char *const WAY_NAMES[] = {"pipe", "socket", "signal", "name", "lock"};
// A turn, and how its player hears that it has come.
struct turn {
    int player, steps, way, kind_of_lock, ends_by_close;
};

static void await_turn(struct turn turn) {
    sigset_t wanted;
    sigemptyset(&wanted);
    sigaddset(&wanted, SIGUSR1);
    if (turn.way == BY_PIPE || turn.way == BY_LOCK) hear(PIPES);
    if (turn.way == BY_SOCKET) hear(SOCKETS);
    if (turn.way == BY_SIGNAL) PATIENTLY(sigwaitinfo(&wanted, NULL));
    if (turn.way == BY_NAME) {
        while (access(text("turns/%d", me), F_OK)) usleep(2000);
        MUST(rename(text("turns/%d", me), "turns/nobody"));
    }
    if (turn.way == BY_LOCK) {
        int fd = MUST(open("turns/lock", O_RDWR));
        lock(fd, turn.kind_of_lock, 1);
        MUST(close(fd));
    }
}

static void take_turn(struct turn turn, struct turn next) {
    int fd = next.way == BY_LOCK ? MUST(open("turns/lock", O_RDWR)) : -1;
    if (next.way == BY_LOCK) lock(fd, next.kind_of_lock, 1), tell(PIPES, next.player);
    for (int left = turn.steps; left; left--) make_step(WAY_NAMES[turn.way]);
    if (next.way == BY_PIPE) tell(PIPES, next.player);
    if (next.way == BY_SOCKET) tell(SOCKETS, next.player);
    if (next.way == BY_SIGNAL) MUST(kill(pids[next.player], SIGUSR1));
    if (next.way == BY_NAME) MUST(rename("turns/nobody", text("turns/%d", next.player)));
    if (next.way == BY_LOCK && !next.ends_by_close) lock(fd, next.kind_of_lock, 0);
    if (next.way == BY_LOCK) MUST(close(fd));
}

static void take_turns(void) {
    struct turn turns[TURNS + 1] = {{STRANGER, 0, BY_PIPE, 0, 0}};
    shake('t', round_now);
    for (int at = 1; at <= TURNS; at++) {
        turns[at].player = (turns[at - 1].player + 1 + below(PLAYERS - 1)) % PLAYERS;
        turns[at].steps = at < TURNS ? ONE_OF(1, 2, 4, 8, 12) : 0;
        turns[at].way = below(WAYS);
        turns[at].kind_of_lock = below(3);
        turns[at].ends_by_close = below(2);
    }
    for (int at = 0; at <= TURNS; at++) {
        if (turns[at].player == me && at > 0) await_turn(turns[at]);
        if (turns[at].player == me && at < TURNS) take_turn(turns[at], turns[at + 1]);
        else step += turns[at].steps;
    }
}

static int is_job;

static void place_workers(void) {
    alarm(SECONDS_OF_A_ROUND);
    shake('p', round_now);
    // A move may be refused, or cross one of the test's.
    for (int player = HEAD; is_job && player < PLAYERS - 1; player++) {
        int node = player == HEAD ? 1 : player == PLAYERS - 2 ? 2 + (int)below(2) : player;
        MUST(system(text("migrate %d node%d >>../moves 2>&1", pids[player], node)));
    }
}

static void on_timer(int signal) { (void)signal; }

static void play(int rounds) {
    static char buffer[1 << 20];
    char home[64] = "", here[64] = "";
    MUST(readlink("/proc/self/ns/pid", home, 63));
    notes = fdopen(MUST(open(text("../log.%d", me), O_WRONLY | O_CREAT, 0644)), "w");
    setvbuf(notes, buffer, _IOFBF, sizeof buffer);
    int all[TICKETS] = {0};
    all[me] = getpid();
    meet(all, NULL);
    if (me == STRANGER) put("../pids", all + HEAD, sizeof(int) * (PLAYERS - HEAD));
    for (int player = HEAD; me == STRANGER && player < PLAYERS; player++)
        MUST(write(SOCKETS + 2 * player + 1, all, sizeof pids));
    if (me == STRANGER) memcpy(pids, all, sizeof pids);
    else MUST(read(SOCKETS + 2 * me, pids, sizeof pids));
    for (round_now = 0; round_now < rounds; round_now++) {
        meet(NULL, place_workers);
        // No call on a file sleeps, so none may fail with EINTR.
        shake('s', round_now);
        struct timeval every = {0, below(3) ? 0 : 7000};
        if (me != STRANGER) setitimer(ITIMER_REAL, &(struct itimerval){every, every}, NULL);
        choose_calls();
        take_turns();
        meet(NULL, NULL);
        MUST(readlink("/proc/self/ns/pid", here, 63));
        if (strcmp(home, here)) fprintf(stderr, "away\n");
        end_calls();
        fflush(notes);
        run_races();
    }
    if (me != STRANGER) setitimer(ITIMER_REAL, &(struct itimerval){0}, NULL);
    meet(NULL, place_workers);
}

// A worker replaces a good file as xz(1) does, and the stranger takes the disk's room while it writes. The worker tells how
// many bytes write(2) has accepted.
static void fill_disk(void) {
    if (me == STRANGER) {
        hear(PIPES);
        uid_t user = geteuid();
        MUST(seteuid(0));
        MUST(mount(NULL, "large", NULL, MS_REMOUNT, "size=128k"));
        MUST(seteuid(user));
        tell(PIPES, WORKER);
    }
    if (me != WORKER) return;
    shake('f', 0);
    int fd = MUST(open("large/new", O_WRONLY | O_CREAT, 0644)), size = ONE_OF(500, PAGE, 20000), error = 0;
    long accepted = 0;
    for (int piece = 0; accepted < 200000 && !error; piece++) {
        if (piece == 3) tell(PIPES, STRANGER), hear(PIPES);
        long written = write(fd, bytes, size);
        if (written < 0) error = errno;
        else accepted += written;
    }
    if (close(fd) && !error) error = errno;
    if (!error) rename("large/new", "large/good");
    fprintf(stderr, "accepted %ld %s\n", accepted, strerrorname_np(error));
}

static void pair_as(int wanted, int is_socket) {
    int ends[2];
    MUST(is_socket ? socketpair(AF_UNIX, SOCK_STREAM, 0, ends) : pipe(ends));
    open_as(wanted, ends[0]), open_as(wanted + 1, ends[1]);
}

static void start_others(char **words) {
    uid_t user = atoi(words[3]);
    MUST(setgroups(0, NULL)), MUST(setgid(user)), MUST(setresuid(user, user, 0));
    pair_as(REPORTS, 0);
    for (int player = 0; player < PLAYERS; player++) pair_as(PIPES + 2 * player, 0), pair_as(SOCKETS + 2 * player, 1);
    MUST(mkdir("turns", 0755));
    put("turns/lock", "", 0), put("turns/nobody", "", 0), put("large/good", "good", 4);
    prepare_calls();
    prepare_races();
    char *command[] = {"mosrun", words[0], words[1], words[2], words[3], "head", NULL};
    if (!MUST(fork())) MUST(execvp(command[!is_job], command + !is_job));
}

int main(int count, char **words) {
    seed = atol(words[1]);
    is_job = count > 4 && !strcmp(words[4], "job");
    me = count > 4 && !strcmp(words[4], "head") ? HEAD : STRANGER;
    pids[STRANGER] = getppid();
    if (me == STRANGER) alarm(SECONDS_OF_A_ROUND), start_others(words);
    else sigaction(SIGALRM, &(struct sigaction){.sa_handler = on_timer}, NULL);
    sigset_t blocked;
    sigemptyset(&blocked);
    sigaddset(&blocked, SIGUSR1);
    sigprocmask(SIG_BLOCK, &blocked, NULL);
    for (int worker = WORKER; worker < PLAYERS; worker++)
        if (me == (worker < PLAYERS - 1 ? HEAD : worker - 1) && !MUST(fork())) me = worker;
    play(atoi(words[2]));
    fill_disk();
    int status, has_failed = 0;
    while (wait(&status) > 0) has_failed |= status != 0;
    if (me != STRANGER) return has_failed;
    struct stat new, good;
    MUST(stat("large/good", &good));
    if (good.st_size != 4) fail("the good file was replaced");
    MUST(stat("large/new", &new));
    fprintf(stderr, "kept %ld %s\n", new.st_size, has_failed ? "failure" : "success");
}
