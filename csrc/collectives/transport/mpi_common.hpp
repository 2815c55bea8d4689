// Shared by all sources that call MPI: checked calls, error codes instead of aborts.
#pragma once

#include <mpi.h>

#include <stdexcept>
#include <string>

namespace paropt {

// Python sees mpi4py.MPI.Exception, which is a RuntimeError.
struct MpiError : std::runtime_error {
  MpiError(int code, const std::string& text) : std::runtime_error(text), code(code) {}
  int code;
};

// Throw MpiError with the call and MPI's own text unless `code` is MPI_SUCCESS.
inline void check_mpi(int code, const char* call) {
  if (code == MPI_SUCCESS) return;
  char text[MPI_MAX_ERROR_STRING];
  int length = 0;
  MPI_Error_string(code, text, &length);
  throw MpiError(code, std::string(call) + ": " + std::string(text, length));
}

#define MPI_CHECK(call) ::paropt::check_mpi((call), #call)

// While it exists, MPI errors on `comm` are returned as codes; by default they would abort.
class ErrorsReturn {
 public:
  explicit ErrorsReturn(MPI_Comm comm) : comm_(comm) {
    MPI_CHECK(MPI_Comm_get_errhandler(comm, &previous_));
    MPI_CHECK(MPI_Comm_set_errhandler(comm, MPI_ERRORS_RETURN));
  }
  ~ErrorsReturn() {
    MPI_Comm_set_errhandler(comm_, previous_);
    MPI_Errhandler_free(&previous_);
  }
  ErrorsReturn(const ErrorsReturn&) = delete;
  ErrorsReturn& operator=(const ErrorsReturn&) = delete;

 private:
  MPI_Comm comm_;
  MPI_Errhandler previous_ = MPI_ERRHANDLER_NULL;
};

}  // namespace paropt
