// Maps, resizes, protects, advises and writes memory of five kinds at random, until there is a file `end`. It knows what
// each page must hold. With an argument above 0, it always has a child that does the same for up to so many steps.
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

enum { PAGE = 4096, MAPPINGS = 12, FEWEST = 70, MOST = 600 };
static const int KINDS[] = {MAP_PRIVATE, MAP_PRIVATE | MAP_NORESERVE, MAP_PRIVATE | MAP_GROWSDOWN, MAP_SHARED, MAP_SHARED};

static struct mapping {
    char *start;
    int pages, kind, is_wiped, is_protected;
    int memfd;  // 0: the memory is anonymous
    long first_words[MOST];
} all[MAPPINGS];
static int is_child;
static long steps;

static long *word(struct mapping *it, int page) {
    if (it->is_protected) mprotect(it->start, it->pages * PAGE, PROT_READ | PROT_WRITE);
    it->is_protected = 0;
    return (long *)(it->start + page * PAGE);
}

static void put(struct mapping *it, int page) {
    it->first_words[page] = rand() % 8 ? steps << 16 | page : 0;
    if (it->memfd && rand() % 2) pwrite(it->memfd, &it->first_words[page], sizeof(long), page * PAGE);
    else *word(it, page) = it->first_words[page];
}

static int is_parents(struct mapping *it) {
    return is_child && it->kind == MAP_SHARED;
}

static void check(struct mapping *it, int from, int to) {
    for (int page = from; it->start && !is_parents(it) && page < to; page++) {
        if (*word(it, page) == it->first_words[page]) continue;
        fprintf(stderr, "%s, flags %#x: page %d has %lx instead of %lx\n", is_child ? "child" : "parent", it->kind, page,
                *word(it, page), it->first_words[page]);
        exit(1);
    }
}

static void make(struct mapping *it) {
    *it = (struct mapping){.kind = KINDS[rand() % 5], .pages = FEWEST + rand() % (MOST - FEWEST)};
    if (it->kind == MAP_SHARED && rand() % 2) ftruncate(it->memfd = memfd_create("pages", 0), it->pages * PAGE - 5);
    it->start = mmap(0, it->pages * PAGE, PROT_READ | PROT_WRITE, (it->memfd ? 0 : MAP_ANONYMOUS) | it->kind, it->memfd, 0);
    for (int page = 0; page < it->pages; page += 2) put(it, page);
}

static void resize(struct mapping *it, int pages) {
    if (it->kind & (MAP_SHARED | MAP_GROWSDOWN) && !it->memfd) return;
    char *start = mremap(it->start, it->pages * PAGE, pages * PAGE, MREMAP_MAYMOVE);
    if (start == MAP_FAILED) return;
    memset(it->first_words + pages, 0, (MOST - pages) * sizeof(long));
    if (it->memfd) ftruncate(it->memfd, pages * PAGE - 5);
    it->start = start, it->pages = pages;
}

static void step(void) {
    // Three mappings change all the time, and the others outlast a move.
    struct mapping *it = &all[rand() % (rand() % 10 ? 3 : MAPPINGS)];
    steps++;
    if (is_parents(it)) return;
    if (!it->start) make(it);
    int length = it->pages * PAGE, page = rand() % it->pages;
    switch (rand() % 40) {
    case 0:
        check(it, 0, it->pages), munmap(it->start, length), it->start = 0;
        if (it->memfd) close(it->memfd);
        break;
    case 1: resize(it, 1 + rand() % MOST); break;
    case 2: mprotect(it->start, length, rand() % 2 ? PROT_READ : PROT_NONE), it->is_protected = 1; break;
    case 3: madvise(it->start, length, rand() % 2 ? MADV_HUGEPAGE : MADV_NOHUGEPAGE); break;
    case 4: it->is_wiped ^= !madvise(it->start, length, it->is_wiped ? MADV_KEEPONFORK : MADV_WIPEONFORK); break;
    case 5: check(it, 0, it->pages); break;
    case 6 ... 7:
        madvise(it->start + page * PAGE, PAGE, MADV_DONTNEED);
        if (it->kind != MAP_SHARED) it->first_words[page] = 0;
        break;
    case 8 ... 13:
        if (!madvise(word(it, page), PAGE, MADV_REMOVE)) it->first_words[page] = 0;
        if (rand() % 4) check(it, page, page + 1);
        break;
    default: check(it, page, page + 1), put(it, page);
    }
}

static void check_all(void) {
    for (struct mapping *it = all; it < all + MAPPINGS; it++) check(it, 0, it->pages);
}

static void be_child(int most_steps) {
    is_child = 1;
    srand(getpid());
    for (struct mapping *it = all; it < all + MAPPINGS; it++)
        if (it->is_wiped) memset(it->first_words, 0, sizeof it->first_words);
    for (int left = rand() % most_steps; left; left--) step(), usleep(2000);
    check_all();
    exit(0);
}

int main(int count, char **words) {
    int most_steps = count > 1 ? atoi(words[1]) : 0, child = 0, status = 0;
    srand(getpid());
    // With so much in common, the task of a child is a fork of its parent's.
    if (most_steps) memset(malloc(20 << 20), 1, 20 << 20);
    while (access("end", F_OK)) {
        for (int turn = 0; turn < 40; turn++) step(), usleep(400);
        if (child && waitpid(child, &status, WNOHANG)) child = 0;
        if (status) return 1;
        if (most_steps && !child && !(child = fork())) be_child(most_steps);
    }
    check_all();
    if (child) wait(&status);
    return status != 0;
}
