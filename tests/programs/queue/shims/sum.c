// Each rank adds its number, and rank 0 prints the sum and the number of nodes.
#include <mpi.h>
#include <stdio.h>

int main(int argc, char **argv) {
  int mine[2], sums[2], on_node;
  MPI_Comm node;
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &mine[0]);
  MPI_Comm_split_type(MPI_COMM_WORLD, MPI_COMM_TYPE_SHARED, 0, MPI_INFO_NULL, &node);
  MPI_Comm_rank(node, &on_node);
  mine[1] = on_node == 0;
  MPI_Allreduce(mine, sums, 2, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
  if (mine[0] == 0) printf("sum %d on %d nodes\n", sums[0], sums[1]);
  fflush(stdout);
  return MPI_Finalize();
}
