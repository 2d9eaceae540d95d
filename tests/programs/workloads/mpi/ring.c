// Ranks pass blocks of growing size round a ring and sum them up, until the file `end` is there. Each checks all that it gets, and
// writes its PID to the file rankN after the first round. They pause after each round, unless the file `hurry` is there.
// Before the first round they compute as long as the file `ponder` is there.
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>

enum { LONGEST = 1 << 15 };
static long sent[LONGEST], got[LONGEST];

int main(int argc, char **argv) {
  int rank, size, ends = 0, wrong = 0, any_wrong, pause_us = access("hurry", F_OK) == 0 ? 0 : 5000;
  MPI_Init(&argc, &argv);
  MPI_Comm all = MPI_COMM_WORLD;
  MPI_Comm_rank(all, &rank);
  MPI_Comm_size(all, &size);
  int before = (rank + size - 1) % size, next = (rank + 1) % size;
  while (access("ponder", F_OK) == 0)
    for (volatile int i = 0; i < 10000000; i++) {}
  for (long step = 0; !ends; step++) {
    int length = 1 << step % 16;
    long mine = step + rank, sum;
    for (int i = 0; i < length; i++) sent[i] = mine * i;
    MPI_Sendrecv(sent, length, MPI_LONG, next, 0, got, length, MPI_LONG, before, 0, all, MPI_STATUS_IGNORE);
    for (int i = 0; i < length; i++) wrong |= got[i] != (step + before) * i;
    MPI_Allreduce(&mine, &sum, 1, MPI_LONG, MPI_SUM, all);
    wrong |= sum != step * size + size * (size - 1) / 2;
    if (step == 0) {
      char name[20];
      snprintf(name, sizeof name, "rank%d", rank);
      FILE *file = fopen(name, "w");
      fprintf(file, "%d\n", getpid());
      fclose(file);
    }
    usleep(pause_us);
    ends = rank == 0 && access("end", F_OK) == 0;
    MPI_Bcast(&ends, 1, MPI_INT, 0, all);
  }
  MPI_Reduce(&wrong, &any_wrong, 1, MPI_INT, MPI_MAX, 0, all);
  if (rank == 0) puts(any_wrong ? "wrong" : "right");
  fflush(stdout);
  return MPI_Finalize();
}
