// As much of MPI as the lanes use. cluster.cpp implements it, so that no MPI library is needed.
#pragma once

#include <cstdlib>

enum MPI_Comm { MPI_COMM_NULL, MPI_COMM_WORLD, kNodeComm };
enum MPI_Datatype { MPI_BYTE, MPI_INT };
enum MPI_Op { MPI_BOR, MPI_MIN };
enum MPI_Errhandler { MPI_ERRHANDLER_NULL, MPI_ERRORS_RETURN };
using MPI_Count = long long;
using MPI_Request = struct SimulatedRequest*;
struct MPI_Status {
  int MPI_SOURCE;
  int bytes;
};

constexpr int MPI_SUCCESS = 0, MPI_UNDEFINED = -1, MPI_MAX_ERROR_STRING = 1;
constexpr MPI_Request MPI_REQUEST_NULL = nullptr;
constexpr MPI_Status* MPI_STATUS_IGNORE = nullptr;
constexpr void* MPI_IN_PLACE = nullptr;

int MPI_Comm_rank(MPI_Comm, int* rank);
int MPI_Comm_size(MPI_Comm, int* size);
int MPI_Isend(const void*, int bytes, MPI_Datatype, int to, int tag, MPI_Comm, MPI_Request*);
int MPI_Irecv(void*, int bytes, MPI_Datatype, int from, int tag, MPI_Comm, MPI_Request*);
// Within a node only, and the all-reduce in place.
int MPI_Allgather(const void*, int bytes, MPI_Datatype, void*, int, MPI_Datatype, MPI_Comm);
int MPI_Allreduce(const void*, void*, int count, MPI_Datatype, MPI_Op, MPI_Comm);

inline int MPI_Get_count(const MPI_Status* status, MPI_Datatype, int* bytes) {
  *bytes = status->bytes;
  return MPI_SUCCESS;
}

// So an exception abandons its transfers, and does not cancel them.
inline int MPI_Finalized(int* finalized) {
  *finalized = 1;
  return MPI_SUCCESS;
}

// A transfer ends only in a wait, which is where the simulation changes ranks. One that polls sets
// this function, which finishes a transfer.
inline thread_local void (*finish_polled)(MPI_Request*, MPI_Status*) = nullptr;

inline int MPI_Test(MPI_Request* request, int* ended, MPI_Status* status) {
  *ended = finish_polled != nullptr;
  if (*ended) finish_polled(request, status);
  return MPI_SUCCESS;
}

// Named by code that these tests do not reach.
inline int MPI_Cancel(...) { std::abort(); }
inline int MPI_Comm_get_errhandler(...) { std::abort(); }
inline int MPI_Comm_set_errhandler(...) { std::abort(); }
inline int MPI_Errhandler_free(...) { std::abort(); }
inline int MPI_Error_string(...) { std::abort(); }
inline int MPI_Get_elements_x(...) { std::abort(); }
inline int MPI_Iprobe(...) { std::abort(); }
inline int MPI_Request_free(...) { std::abort(); }
inline int MPI_Test_cancelled(...) { std::abort(); }
