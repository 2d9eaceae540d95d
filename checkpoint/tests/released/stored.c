// stored NAME: a job for the samples of make-cluster. Static, so that no library of the machine matters.
//
// It notes each step in NAME.steps, and waits for files in ../signals: NAME.change lets it change its files, and NAME.go lets it
// check them and end. With $PORT, it answers each request with the time of its start.
#include <fcntl.h>
#include <netinet/in.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { MEMORY = 1 << 20, STEP = 64 };
static const char *name;

static const char *path(const char *folder, const char *ending) {
  static char text[4096];
  snprintf(text, sizeof text, "%s/%s.%s", folder, name, ending);
  return text;
}

static void put(const char *file, int flags, const char *text) {
  int fd = open(file, O_WRONLY | O_CREAT | flags, 0644);
  if (write(fd, text, strlen(text)) < 0 || close(fd)) exit(2);
}

static void note(const char *line) { put(path(".", "steps"), O_APPEND, line); }

static void must(int ok, const char *lost) {
  if (!ok) note(lost), exit(1);
}

static int has(const char *file, const char *text) {
  char bytes[64] = "";
  int fd = open(file, O_RDONLY);
  return read(fd, bytes, sizeof bytes - 1) > 0 && !close(fd) && !strcmp(bytes, text);
}

static int listen_at(const char *port) {
  struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(port))};
  int fd = socket(AF_INET, SOCK_STREAM, 0);
  must(!bind(fd, (struct sockaddr *)&address, sizeof address) && !listen(fd, 16), "lost: port\n");
  return fd;
}

static void answer(int listener, time_t begun) {
  char bytes[4096];
  int client = accept(listener, 0, 0);
  if (read(client, bytes, sizeof bytes) > 0) send(client, bytes, sprintf(bytes, "HTTP/1.0 200 OK\r\n\r\n%ld\n", begun), MSG_NOSIGNAL);
  close(client);
}

int main(int argc, char **argv) {
  if (argc != 2) return 2;
  name = argv[1];
  const char *scratch = getenv("TMPDIR") ?: "/tmp", *port = getenv("PORT"), *contents = "before";
  struct pollfd listener = {port ? listen_at(port) : -1, POLLIN, 0};
  time_t begun = time(0);
  char *memory = malloc(MEMORY);
  for (int i = 0; i < MEMORY; i += STEP) memory[i] = i / STEP;
  put(path(".", "data"), O_TRUNC, contents), put(path(scratch, "scratch"), O_TRUNC, "temporary");
  note("started\n");
  for (int is_over = 0; !is_over;) {
    if (poll(&listener, 1, 200) > 0) answer(listener.fd, begun);
    is_over = !access(path("../signals", "go"), F_OK);
    if (*contents == 'b' && !access(path("../signals", "change"), F_OK)) {
      must(has(path(".", "data"), contents), "lost: the file of before the change\n");
      put(path(".", "data"), O_TRUNC, contents = "afterwards");
      note("changed\n");
    }
  }
  must(has(path(".", "data"), contents), "lost: file\n");
  must(has(path(scratch, "scratch"), "temporary"), "lost: scratch\n");
  for (int i = 0; i < MEMORY; i += STEP) must(memory[i] == (char)(i / STEP), "lost: memory\n");
  note("all there\n");
}
