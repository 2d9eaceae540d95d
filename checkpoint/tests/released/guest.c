// A job for a sample of a series of checkpoints. Away, it makes enough file calls that its host may patch its C library. It
// changes files after its last checkpoint, so it finds them right again only if the journal is undone. Static, like sample.c.
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { FILES = 8, ROUNDS = 200, LINE = 8, MEMORY = 32 << 20, STEP = 1 << 16 };
extern const char __executable_start[], etext[];
static int log_fd, lines;

static void must(int ok, const char *what) {
  if (!ok) printf("lost: %s\n", what), exit(1);
}

static void say_and_await(const char *said, const char *name) {
  puts(said), fflush(stdout);
  while (access(name, F_OK)) usleep(10000);
}

static void put(const char *name, const char *text) {
  int fd = open(name, O_WRONLY | O_CREAT, 0644);
  must(write(fd, text, strlen(text)) > 0 && !close(fd), name);
}

static int has(const char *name, const char *text) {
  char bytes[64] = "";
  int fd = open(name, O_RDONLY);
  return read(fd, bytes, sizeof bytes - 1) > 0 && !close(fd) && !strcmp(bytes, text);
}

static const char *small(int number) {
  static char name[32];
  sprintf(name, "small/%d", number % FILES);
  return name;
}

static void work(void) {
  struct stat found;
  char line[32];
  for (int i = 0; i < ROUNDS * FILES; i++) must(!stat(small(i), &found) && found.st_size == 7, "stat");
  for (int i = 0; i < ROUNDS * FILES; i++) must(has(small(i), small(i)), "read");
  for (int i = 0; i < ROUNDS * FILES; i++) must(write(log_fd, line, sprintf(line, "%07d\n", lines++)) == LINE, "write");
}

// The places at which the program's code differs from its file.
static int patches(void) {
  FILE *file = fopen("guest", "r");
  const char *last = __executable_start;
  int count = 0;
  for (const char *at = last; at < etext; at++)
    if (*(const volatile char *)at != (char)getc(file)) count += at - last > 16, last = at;
  fclose(file);
  return count;
}

int main(void) {
  char *memory = malloc(MEMORY), line[32];
  memset(memory, 1, MEMORY);
  mkdir("small", 0755);
  for (int i = 0; i < FILES; i++) put(small(i), small(i));
  put("rewritten", "before"), put("removed", "removed"), put("renamed", "renamed");
  log_fd = open("log", O_WRONLY | O_CREAT | O_APPEND, 0644);
  say_and_await("ready", "moved");
  work();
  say_and_await("worked", "again");
  for (int i = 0; i < MEMORY; i += STEP) memory[i] = i / STEP;
  work();
  say_and_await("rested", "change");

  must(has("rewritten", "before"), "contents"), put("rewritten", "afterwards");
  must(has("removed", "removed") && !unlink("removed"), "removed file");
  must(access("named", F_OK) && !rename("renamed", "named"), "name");
  must(!mkdir("made", 0755), "new folder");
  work();
  must(!fsync(log_fd), "fsync");
  say_and_await("changed", "go");

  FILE *log = fopen("log", "r");
  for (int i = 0; i < lines; i++) must(fgets(line, sizeof line, log) && atoi(line) == i, "line of the log");
  must(getc(log) == EOF, "end of the log");
  for (int i = 0; i < MEMORY; i += STEP) must(memory[i] == (char)(i / STEP) && memory[i + 1] == 1, "memory");
  printf("%d patches\nall there\n", patches());
}
