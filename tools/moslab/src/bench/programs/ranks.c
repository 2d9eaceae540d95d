// With no argument: two ranks of MPI, each with 256 MiB. They exchange messages until the file `go` is there, and note their longest wait
// since the file `watch` is. Rank 0 prints that in ms, the median round trip in µs, and the rate of large messages in Mbit/s.
// With `listen` or an address: the two ends of plain TCP, which poll as ranks do. The second prints their median round trip.
#include <arpa/inet.h>
#include <mpi.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

// A short run divides all by PART.
enum { TRIPS = 501 / PART, LARGE = 1 << 20, LARGE_ONES = 128 / PART, MEMORY = (256 << 20) / PART };
static int rank, connection = -1;

static double now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

static int smaller(const void *a, const void *b) { return (*(double *)a > *(double *)b) - (*(double *)a < *(double *)b); }

static void pass(char *bytes, int count, int sends) {
  if (connection < 0 && sends) MPI_Send(bytes, count, MPI_CHAR, 1 - rank, 0, MPI_COMM_WORLD);
  else if (connection < 0) MPI_Recv(bytes, count, MPI_CHAR, 1 - rank, 0, MPI_COMM_WORLD, MPI_STATUS_IGNORE);
  else if (sends) send(connection, bytes, count, 0);
  else while (recv(connection, bytes, count, MSG_DONTWAIT) < 0) {}
}

static double trip(char *byte) {
  double begun = now();
  pass(byte, 1, rank == 0);
  pass(byte, 1, rank == 1);
  return now() - begun;
}

static double median_trip_us(void) {
  double took[TRIPS];
  char byte = 0;
  for (int i = 0; i < TRIPS; i++) took[i] = trip(&byte);
  qsort(took, TRIPS, sizeof *took, smaller);
  return took[TRIPS / 2] * 1e6;
}

static int plain(const char *to) {
  struct sockaddr_in address = {AF_INET, htons(7400)};
  int on = 1;
  connection = socket(AF_INET, SOCK_STREAM, 0);
  setsockopt(connection, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
  setsockopt(connection, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
  rank = !inet_aton(to, &address.sin_addr);
  if (rank == 1 && (bind(connection, (void *)&address, sizeof address) || listen(connection, 1))) return 1;
  if (rank == 1) connection = accept(connection, NULL, NULL);
  while (rank == 0 && connect(connection, (void *)&address, sizeof address)) usleep(10000);
  printf("%f\n", median_trip_us());
  return 0;
}

int main(int argc, char **argv) {
  if (argc > 1) return plain(argv[1]);
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  char go = 0, name[16], *memory = malloc(MEMORY);
  for (long i = 0; i < MEMORY / 4; i++) ((unsigned *)memory)[i] = i * 2654435761u;
  trip(&go);
  sprintf(name, "rank%d", rank);
  FILE *file = fopen(name, "w");
  fprintf(file, "%d\n", getpid());
  fclose(file);
  double longest = 0;
  while (!go) {
    usleep(2000);
    go = rank == 0 && access("go", F_OK) == 0;
    int is_watched = rank == 0 && access("watch", F_OK) == 0;
    double took = trip(&go);
    if (is_watched && took > longest) longest = took;
  }
  double round_trip = median_trip_us(), begun = now();
  for (int i = 0; i < LARGE_ONES; i++) pass(memory + (long)i * LARGE, LARGE, rank == 0);
  trip(&go);
  if (rank == 0) printf("[%f, %f, %f]\n", longest * 1e3, round_trip, 8e-6 * LARGE * LARGE_ONES / (now() - begun));
  return MPI_Finalize();
}
