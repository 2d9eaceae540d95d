// The calls that a player makes in its turn. Each notes its arguments and all that it finds.

// The first slots have the open files that all players share.
enum { SHARED_SLOTS = 4, SLOTS = 8, MAPPED_PAGES = 3 };
static int slots[SLOTS] = {SHARED, SHARED + 1, SHARED + 2, SHARED + 3, -1, -1, -1, -1};
static char bytes[200000];
static volatile char *mapping;
static sigjmp_buf before_access;
// How many of the names and slots this round uses. With few, a cached answer is soon wanted again.
static int names_in_use, first_slot;
// The one player who maps files in this round, and so may stay away. If it is the stranger, all do.
static int mapper;

#define NOTE(...) fprintf(notes, " " __VA_ARGS__)

static long noted(long number) { return NOTE("%ld", number), number; }
static long result(long number) { return number < 0 ? NOTE("= %s", strerrorname_np(errno)) : NOTE("= %ld", number), number; }
// If both paths of a call are at fault, POSIX allows either error.
static void result_of_two(int outcome) { outcome < 0 && (errno == EACCES || errno == ENOENT) ? NOTE("= bad path") : result(outcome); }
static int opened(int fd) { return fd < 0 ? result(fd) : fd; }
static const char *word(const char *it) { return NOTE("%s", it), it; }

// A name that comes and goes.
static const char *name(void) {
    static const char *const NAMES[] = {"a", "d/a", "b", "e/a", "d/b", "c", "d/f/a"};
    return word(NAMES[below(names_in_use)]);
}
static const char *file_name(void) { return below(6) ? name() : word(text("shared%d", (int)below(2))); }
static const char *folder(void) { return word((const char *[]){"d", "e", "d/f"}[below(3)]); }
static const char *mapped_name(void) { return word(text("mapped%d", (int)below(2))); }
static long offset(void) { return noted(ONE_OF(0, 0, PAGE, below(100), below(20000))); }
static long length(void) { return noted(below(40) ? ONE_OF(1, 10, 300, PAGE, 9000) : 150000); }

static int slot(void) {
    int at = first_slot + below(SLOTS - first_slot);
    for (int tries = 0; tries < 3 && slots[at] < 0; tries++) at = first_slot + below(SLOTS - first_slot);
    return NOTE("slot%d", at), slots[at];
}

static void keep(int fd) {
    int at = SHARED_SLOTS + below(SLOTS - SHARED_SLOTS);
    NOTE("as slot%d", at);
    if (slots[at] >= 0) result(close(slots[at]));
    slots[at] = fd;
}

static char *fresh(long count) {
    for (long at = 0; at < count; at++) bytes[at] = step + at % 251;
    return bytes;
}

static uint32_t hash(const char *of, long count) {
    uint32_t sum = 2166136261;
    while (count-- > 0) sum = (sum ^ (uint8_t)*of++) * 16777619;
    return sum;
}

static void found(long count) { NOTE("#%08x", hash(bytes, result(count))); }

// Only a time that a player has set is the same in each run.
static void described(int outcome, struct stat *it) {
    if (result(outcome)) return;
    NOTE("mode %o links %ld size %ld", it->st_mode, (long)it->st_nlink, S_ISDIR(it->st_mode) ? 0 : it->st_size);
    NOTE("time %ld", it->st_mtime < 1000000000 ? it->st_mtime : -1);
}

static void open_file(void) {
    int flags = ONE_OF(O_RDONLY, O_WRONLY, O_RDWR, O_RDWR);
    flags |= ONE_OF(0, O_CREAT, O_CREAT, O_CREAT | O_EXCL);
    flags |= ONE_OF(0, 0, 0, O_APPEND, O_APPEND, O_TRUNC);
    NOTE("0%o", flags);
    keep(opened(open(file_name(), flags, 0644)));
}
static void close_file(void) { keep(-1); }
static void duplicate(void) { keep(opened(dup(slot()))); }
static void read_on(void) { int fd = slot(); found(read(fd, bytes, length())); }
static void write_on(void) { int fd = slot(), count = length(); result(write(fd, fresh(count), count)); }
static void read_at(void) { int fd = slot(), count = length(); found(pread(fd, bytes, count, offset())); }
static void write_at(void) { int fd = slot(), count = length(); result(pwrite(fd, fresh(count), count, offset())); }
static void position(void) { result(lseek(slot(), 0, SEEK_CUR)); }

static void seek(void) {
    int fd = slot(), whence = noted(below(3));
    result(lseek(fd, whence ? noted(below(20) - 15) : offset(), whence));
}

static void cut(void) { int fd = slot(); result(ftruncate(fd, offset())); }
static void cut_by_name(void) { const char *it = file_name(); result(truncate(it, offset())); }
static void sync_file(void) { result(fdatasync(slot())); }
static void describe(void) { struct stat it; described(fstat(slot(), &it), &it); }

static void get_flags(void) {
    int flags = fcntl(slot(), F_GETFL);
    result(flags < 0 ? flags : flags & (O_ACCMODE | O_APPEND | O_NONBLOCK));
}

static void set_flags(void) { int fd = slot(); result(fcntl(fd, F_SETFL, noted(ONE_OF(0, O_APPEND, O_NONBLOCK)))); }

static void allocate(void) {
    int fd = slot(), mode = noted(ONE_OF(0, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE)), count = length();
    result(fallocate(fd, mode, offset(), count));
}

static void copy(void) {
    int from = slot(), to = slot(), count = length();
    off_t at = offset();
    struct stat one, other;
    // Within one file, the result depends on the size of the kernel's pieces.
    if (fstat(from, &one) || fstat(to, &other) || noted(one.st_ino == other.st_ino)) return;
    // At home too, a signal ends these calls (`splice_from_pipe_next`, fs/splice.c).
    sigset_t all, before;
    sigfillset(&all), sigprocmask(SIG_BLOCK, &all, &before);
    result(noted(below(2)) ? copy_file_range(from, &at, to, NULL, count, 0) : sendfile(to, from, &at, count));
    sigprocmask(SIG_SETMASK, &before, NULL);
}

// The child leaves it to its end to close the file.
static void write_in_child(void) {
    int fd = slot(), status;
    const char *it = file_name();
    pid_t child = MUST(fork());
    if (!child) _exit((write(fd, fresh(9), 9) == 9) + 2 * (write(open(it, O_WRONLY | O_APPEND), bytes, 7) == 7));
    PATIENTLY(waitpid(child, &status, 0));
    result(status);
}

static void read_all(const char *it) {
    int fd = opened(open(it, O_RDONLY));
    if (fd >= 0) found(read(fd, bytes, sizeof bytes)), close(fd);
}
static void read_whole(void) { read_all(file_name()); }

static void write_whole(void) {
    int flags = noted(ONE_OF(O_TRUNC, O_APPEND, 0)), count = length();
    int fd = opened(open(file_name(), O_WRONLY | O_CREAT | flags, 0644));
    if (fd >= 0) result(write(fd, fresh(count), count)), result(close(fd));
}

static void look_up(void) { struct stat it; described(stat(below(5) ? file_name() : folder(), &it), &it); }

static void look_at_link(void) {
    struct stat it;
    const char *link = name();
    described(lstat(link, &it), &it), found(readlink(link, bytes, 99));
}

static void check_access(void) { const char *it = file_name(); result(access(it, noted(ONE_OF(F_OK, R_OK, W_OK, X_OK)))); }

static void compare(void) {
    struct stat open, named;
    if (!result(fstat(slot(), &open)) && !result(stat(file_name(), &named)))
        noted(open.st_ino == named.st_ino && open.st_dev == named.st_dev);
}

static void list(void) {
    struct dirent **entries;
    int count = result(scandir(below(3) ? folder() : word("."), &entries, NULL, alphasort));
    for (int at = 0; at < count; at++) NOTE("%s:%d", entries[at]->d_name, entries[at]->d_type), free(entries[at]);
    if (count >= 0) free(entries);
}

static void remove_name(void) { result(unlink(name())); }
static void add_name(void) { const char *from = file_name(); result_of_two(link(from, name())); }
static void add_symlink(void) { const char *to = word(below(2) ? "a" : "b"); result(symlink(to, name())); }
static void change_folder(void) { result(noted(below(3)) ? mkdir(folder(), 0755) : rmdir(folder())); }
static void rename_folder(void) { const char *from = folder(); result_of_two(rename(from, folder())); }

static void rename_file(void) {
    const char *from = name(), *to = name();
    result_of_two(renameat2(AT_FDCWD, from, AT_FDCWD, to, noted(ONE_OF(0, 0, RENAME_NOREPLACE, RENAME_EXCHANGE))));
}

static void change_mode(void) {
    const char *it = file_name();
    result(chmod(it, noted(ONE_OF(0644, 0644, 0755, 0600, 0444, 0200))));
}

static void close_folder(void) {
    const char *it = folder();
    result(chmod(it, noted(ONE_OF(0755, 0755, 0700, 0500, 0600, 0300))));
}

static void set_time(void) { result(futimens(slot(), (struct timespec[]){{step, 0}, {step, 0}})); }

static void set_time_by_name(void) {
    result(utimensat(AT_FDCWD, file_name(), (struct timespec[]){{step, 0}, {step, 0}}, 0));
}

static void get_attribute(void) { found(getxattr(file_name(), "user.a", bytes, 99)); }

static void set_attribute(void) {
    const char *it = file_name();
    result(below(3) ? setxattr(it, "user.a", fresh(9), 9, 0) : removexattr(it, "user.a"));
}

static void lock_file(void) { int fd = slot(); result(flock(fd, noted(ONE_OF(LOCK_SH, LOCK_EX, LOCK_UN)) | LOCK_NB)); }

static void lock_range(void) {
    int fd = slot(), command = noted(ONE_OF(F_SETLK, F_SETLK, F_OFD_SETLK, F_GETLK, F_OFD_GETLK));
    struct flock range = {.l_type = noted(ONE_OF(F_RDLCK, F_WRLCK, F_UNLCK))};
    // A lock of a process that counts from elsewhere may bring it home.
    range.l_whence = noted(command == F_SETLK && below(20) ? SEEK_SET : below(3));
    range.l_start = noted(below(4));
    range.l_len = noted(below(3));
    int asks = command == F_GETLK || command == F_OFD_GETLK;
    if (asks && range.l_type == F_UNLCK) range.l_type = F_WRLCK;
    // Of several locks that are in the way, the kernel may name any.
    if (!result(fcntl(fd, command, &range)) && asks) noted(range.l_type == F_UNLCK);
}

static void unmap(void) {
    if (mapping) MUST(munmap((void *)mapping, MAPPED_PAGES * PAGE));
    mapping = NULL;
}

static void map(void) {
    if (mapper != STRANGER && mapper != me) return read_all(mapped_name());
    unmap();
    int writes = noted(below(2)), fd = MUST(open(writes ? "mapped1" : mapped_name(), writes ? O_RDWR : O_RDONLY));
    mapping = (char *)MUST(mmap(NULL, MAPPED_PAGES * PAGE, PROT_READ | (writes ? PROT_WRITE : 0), MAP_SHARED, fd, 0));
    close(fd);
}

static void on_fault(int signal) { siglongjmp(before_access, signal); }

static void touch_memory(int stores) {
    if (!mapping) map();
    if (!mapping) return;
    int at = noted(below(MAPPED_PAGES)) * PAGE, signal;
    struct sigaction catch = {.sa_handler = on_fault}, before;
    sigaction(SIGBUS, &catch, &before), sigaction(SIGSEGV, &catch, NULL);
    if ((signal = sigsetjmp(before_access, 1))) NOTE("= SIG%s", sigabbrev_np(signal));
    else if (stores) mapping[at] = step;
    else NOTE("= %d", mapping[at]);
    sigaction(SIGBUS, &before, NULL), sigaction(SIGSEGV, &before, NULL);
}
static void load(void) { touch_memory(0); }
static void store(void) { touch_memory(1); }
static void read_mapped(void) { read_all(mapped_name()); }

// These files keep whole pages, as the rest of a last page has no certain contents.
static void change_mapped(void) {
    int fd = MUST(open(mapped_name(), O_WRONLY)), at = noted(below(MAPPED_PAGES)) * PAGE;
    result(noted(below(4)) ? pwrite(fd, fresh(PAGE), PAGE, at) : ftruncate(fd, at + PAGE));
    result(close(fd));
}

// In one round, a file that is written through memory only shrinks or only grows: see the known exceptions in docs/guarantees.md.
static void cut_mapped(void) {
    const char *name = mapped_name();
    struct stat found;
    long length = noted(1 + below(MAPPED_PAGES)) * PAGE;
    MUST(stat(name, &found));
    if (strcmp(name, "mapped1") || (length > found.st_size) == round_now % 2) result(truncate(name, length));
}

// Replaces a file on a disk that has room for some of them. It does not matter whether write(2) or close(2) tells the error.
static void save(void) {
    int fd = MUST(open("small/new", O_WRONLY | O_CREAT | O_EXCL, 0644)), error = 0;
    for (long left = noted(ONE_OF(100, 30000, 70000)), written; left > 0 && !error; left -= written)
        if ((written = write(fd, fresh(9000), left < 9000 ? left : 9000)) < 0) error = errno;
    if (close(fd) && !error) error = errno;
    NOTE("%s", strerrorname_np(error));
    result(error ? unlink("small/new") : rename("small/new", word(text("small/%d", (int)below(3)))));
}
static void read_saved(void) { read_all(word(text("small/%d", (int)below(3)))); }
static void remove_saved(void) { result(unlink(word(text("small/%d", (int)below(3))))); }

enum topic { NAMES = 1, OPEN_FILES = 2, RIGHTS = 4, LOCKS = 8, MAPPINGS = 16, FULL_DISK = 32, CHILDREN = 64 };
#define CALL(function, topics, weight) {#function, function, topics, weight}
static const struct {
    const char *name;
    void (*make)(void);
    int topics, weight;
} CALLS[] = {
    CALL(read_whole, ~MAPPINGS, 12), CALL(look_up, ~MAPPINGS, 12), CALL(write_whole, ~MAPPINGS, 4),
    CALL(list, NAMES | RIGHTS, 8),
    CALL(look_at_link, NAMES, 4), CALL(remove_name, NAMES, 3), CALL(rename_file, NAMES, 3), CALL(add_name, NAMES, 1),
    CALL(add_symlink, NAMES, 1), CALL(change_folder, NAMES, 2), CALL(rename_folder, NAMES, 1), CALL(cut_by_name, NAMES, 1),
    CALL(check_access, RIGHTS, 6), CALL(change_mode, RIGHTS, 2), CALL(close_folder, RIGHTS, 1),
    CALL(get_attribute, RIGHTS, 4), CALL(set_attribute, RIGHTS, 1), CALL(set_time_by_name, RIGHTS, 2),
    CALL(open_file, OPEN_FILES | LOCKS, 8), CALL(close_file, OPEN_FILES | LOCKS, 2),
    CALL(duplicate, OPEN_FILES | LOCKS, 2), CALL(seek, OPEN_FILES | LOCKS, 5),
    CALL(read_on, OPEN_FILES, 8), CALL(write_on, OPEN_FILES, 10), CALL(read_at, OPEN_FILES, 8),
    CALL(write_at, OPEN_FILES, 4), CALL(position, OPEN_FILES, 5), CALL(cut, OPEN_FILES, 2), CALL(allocate, OPEN_FILES, 1),
    CALL(sync_file, OPEN_FILES, 1), CALL(describe, OPEN_FILES, 6), CALL(compare, OPEN_FILES, 1), CALL(copy, OPEN_FILES, 2),
    CALL(get_flags, OPEN_FILES, 2), CALL(set_flags, OPEN_FILES, 2), CALL(set_time, OPEN_FILES, 1),
    CALL(lock_file, LOCKS, 10), CALL(lock_range, LOCKS, 20),
    CALL(write_in_child, CHILDREN, 2),
    CALL(map, MAPPINGS, 1), CALL(unmap, MAPPINGS, 3), CALL(load, MAPPINGS, 5), CALL(store, MAPPINGS, 5),
    CALL(read_mapped, MAPPINGS, 3), CALL(change_mapped, MAPPINGS, 1), CALL(cut_mapped, MAPPINGS, 1),
    CALL(save, FULL_DISK, 4), CALL(read_saved, FULL_DISK, 6), CALL(remove_saved, FULL_DISK, 2),
};
static int topics;

// A round has only some topics, so that their calls meet. Mappings are rare, as they bring most players home.
static void choose_calls(void) {
    shake('c', round_now);
    topics = ONE_OF(NAMES, OPEN_FILES, OPEN_FILES, NAMES | OPEN_FILES, RIGHTS, LOCKS, FULL_DISK);
    topics |= ONE_OF(0, 0, NAMES, RIGHTS, LOCKS, MAPPINGS, CHILDREN);
    names_in_use = ONE_OF(1, 2, 4, 7);
    mapper = ONE_OF(STRANGER, HEAD, WORKER, WORKER, PLAYERS - 1);
    first_slot = ONE_OF(0, 0, SHARED_SLOTS);
}

static void make_step(const char *way) {
    shake('m', ++step);
    int at;
    do at = below(COUNT(CALLS));
    while (!(CALLS[at].topics & topics) || (int)below(20) >= CALLS[at].weight);
    fprintf(notes, "%d: round %d, player %d, told by %s: %s", step, round_now, me, way, CALLS[at].name);
    CALLS[at].make();
    fputc('\n', notes);
}

static void end_calls(void) {
    unmap();
    shake('e', round_now);
    for (int at = below(2) ? SHARED_SLOTS : SLOTS; at < SLOTS; at++)
        if (slots[at] >= 0) MUST(close(slots[at])), slots[at] = -1;
}

static void prepare_calls(void) {
    const int flags[SHARED_SLOTS] = {O_RDWR, O_RDONLY, O_WRONLY, O_RDWR | O_APPEND};
    for (int at = 0; at < SHARED_SLOTS; at++) open_as(SHARED + at, open(text("shared%d", at / 2), flags[at] | O_CREAT, 0644));
    MUST(mkdir("d", 0755));
    put("mapped0", bytes, MAPPED_PAGES * PAGE), put("mapped1", bytes, MAPPED_PAGES * PAGE);
}
