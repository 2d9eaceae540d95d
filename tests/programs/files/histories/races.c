// Races, in which all players act at once. Each race hands out tickets, and one machine gives each ticket exactly once.

enum { EACH = TICKETS / PLAYERS, RECORD = 16, LINE = 5000 };
static int tickets[TICKETS];
// A descriptor that stays open until all have finished the race.
static int held = -1;

static void win(long ticket) {
    if (ticket < 0 || ticket >= TICKETS) fail("there is no ticket %ld", ticket);
    tickets[ticket]++;
}

static void try_for(int ticket, int outcome, int error_of_losers) {
    if (outcome >= 0) win(ticket);
    else if (errno != error_of_losers) fail("ticket %d: %m", ticket);
}

static void create_files(void) {
    for (int at = 0; at < TICKETS; at++) {
        int fd = open(text("race/new%d", at), O_WRONLY | O_CREAT | O_EXCL, 0644);
        try_for(at, fd, EEXIST);
        if (fd >= 0) MUST(close(fd));
        // Winner or not, the player knows now that the file is there.
        MUST(access(text("race/new%d", at), F_OK));
    }
}

static void claim_tasks(void) {
    for (int at = 0; at < TICKETS; at++) {
        const char *task = text("race/task%d", at);
        try_for(at, (at + me) % 2 ? unlink(task) : rename(task, text("race/new%d", at)), ENOENT);
        if (!access(task, F_OK)) fail("%s is still there", task);
    }
}

static void lock_bytes(void) {
    held = MUST(open("race/count", O_RDWR));
    for (int at = 0; at < TICKETS; at++) try_for(at, lock_byte(held, me % 2 ? F_SETLK : F_OFD_SETLK, F_WRLCK, at), EAGAIN);
}

static void count_under_lock(void) {
    for (int turn = 0; turn < EACH; turn++) {
        int fd = MUST(open("race/count", O_RDWR)), count;
        lock(fd, round_now % 3, 1);
        MUST(read(fd, &count, sizeof count));
        win(count++);
        MUST(pwrite(fd, &count, sizeof count, 0));
        MUST(close(fd));
    }
}

static void count_in_memory(void) {
    int fd = MUST(open("race/count", O_RDWR));
    int *count = (int *)MUST(mmap(NULL, PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0));
    MUST(close(fd));
    for (int turn = 0; turn < EACH; turn++) win(__atomic_fetch_add(count, 1, __ATOMIC_SEQ_CST)), usleep(1000);
    MUST(munmap(count, PAGE));
}

static void read_records(void) {
    char record[RECORD];
    while (MUST(read(RECORDS, record, RECORD))) win(atoi(record)), usleep(200);
}

static int is_line(const char *line) { return !memcmp(line, line + 1, LINE - 1); }

static void write_line(int fd, int turn) {
    if (write(fd, memset(bytes, me * EACH + turn, LINE), LINE) != LINE) fail("writing a line: %m");
}

// The position after an append tells where the line is.
static void append_lines(void) {
    int fd = MUST(open("lines", O_RDWR | O_APPEND));
    for (int turn = 0; turn < EACH; turn++) {
        write_line(fd, turn);
        if (pread(fd, bytes, 1, lseek(fd, 0, SEEK_CUR) - 1) != 1 || bytes[0] != me * EACH + turn) fail("a wrong position");
    }
    MUST(close(fd));
}

static void share_position(void) {
    for (int turn = 0; turn < EACH; turn++) write_line(LINES, turn);
}

static void replace_file(void) {
    for (int turn = 0; turn < EACH; turn++) {
        put(text("race/new%d", me), memset(bytes, me + turn, LINE), LINE);
        MUST(rename(text("race/new%d", me), "race/current"));
        int fd = MUST(open("race/current", O_RDONLY));
        if (read(fd, bytes, sizeof bytes) == LINE && is_line(bytes)) win(me * EACH + turn);
        MUST(close(fd));
    }
}

static const struct {
    const char *name;
    void (*run)(void);
} RACES[] = {
#define RACE(function) {#function, function}
    RACE(create_files), RACE(claim_tasks),  RACE(lock_bytes),     RACE(count_under_lock), RACE(read_records),
    RACE(append_lines), RACE(replace_file), RACE(share_position), RACE(count_in_memory),
};
static int race;

static void set_up_race(void) {
    for (int at = 0; at < TICKETS; at++) {
        unlink(text("race/new%d", at));
        if (RACES[race].run == claim_tasks) put(text("race/task%d", at), "", 0);
    }
    put("race/count", &(int){0}, sizeof(int));
    MUST(ftruncate(LINES, 0)), MUST(lseek(LINES, 0, SEEK_SET)), MUST(lseek(RECORDS, 0, SEEK_SET));
}

static void judge_race(void) {
    int fd = MUST(open("lines", O_RDONLY));
    for (long count; (count = MUST(read(fd, bytes, LINE))); win(bytes[0]))
        if (count != LINE || !is_line(bytes)) fail("%s: a line is torn", RACES[race].name);
    close(fd);
    for (int at = 0; at < TICKETS; at++)
        if (tickets[at] != 1) fail("%s: ticket %d was given %d times", RACES[race].name, at, tickets[at]);
}

// The last race brings the players home, so it ends a round's races.
static void run_races(void) {
    shake('r', round_now);
    for (race = below(3); race < (int)COUNT(RACES); race += 1 + below(5)) {
        memset(tickets, 0, sizeof tickets);
        meet(NULL, set_up_race);
        RACES[race].run();
        meet(tickets, judge_race);
        if (held >= 0) MUST(close(held)), held = -1;
    }
}

static void prepare_races(void) {
    MUST(mkdir("race", 0755));
    for (int at = 0; at < TICKETS; at++) snprintf(bytes + at * RECORD, RECORD, "%d", at);
    put("records", bytes, TICKETS * RECORD);
    open_as(RECORDS, open("records", O_RDONLY)), open_as(LINES, open("lines", O_WRONLY | O_CREAT, 0644));
}
