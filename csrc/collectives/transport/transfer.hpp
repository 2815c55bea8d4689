// One MPI message in flight, sent or received.
#pragma once

#include <mpi.h>

#include <atomic>
#include <cstddef>
#include <cstdio>
#include <string>

#include "counts.hpp"
#include "mpi_common.hpp"
#include "waiting.hpp"

namespace paropt {

// Number of transfers that exceptions have left pending in this process. MPI may still read or
// write their buffers, so code that catches the exception must keep these alive.
inline std::atomic<int> transfers_left{0};

class Transfer {
 public:
  Transfer() = default;
  Transfer(const Transfer&) = delete;
  Transfer& operator=(const Transfer&) = delete;
  ~Transfer() {
    if (request_ != MPI_REQUEST_NULL) give_up();
  }

  // `bytes` fits an int.
  void send(MPI_Comm comm, int to, int tag, const void* data, std::size_t bytes) {
    comm_ = comm, peer_ = to, bytes_ = static_cast<int>(bytes), sends_ = true;
    MPI_CHECK(MPI_Isend(data, static_cast<int>(bytes), MPI_BYTE, to, tag, comm, &request_));
    counts().sent += bytes, counts().messages += 1;
  }

  void receive(MPI_Comm comm, int from, int tag, void* data, std::size_t bytes) {
    comm_ = comm, peer_ = from, bytes_ = static_cast<int>(bytes), sends_ = false, exact_ = true;
    MPI_CHECK(MPI_Irecv(data, bytes_, MPI_BYTE, from, tag, comm, &request_));
  }

  // For a message that may be shorter; after wait(), bytes() is its length.
  void receive_up_to(MPI_Comm comm, int from, int tag, void* data, std::size_t bytes) {
    receive(comm, from, tag, data, bytes);
    exact_ = false;
  }

  // Throws TimedOut, or std::runtime_error on an MPI error or a message of another length.
  void wait(Waiting& waiting) {
    if (request_ == MPI_REQUEST_NULL) return;
    MPI_Status status;
    waiting.peer = peer_;
    if (!wait_for(waiting, &request_, &status, bytes_)) throw TimedOut(late(waiting.timeout));
    waiting.peer = -1;
    if (sends_) return;
    int bytes = 0;
    MPI_CHECK(MPI_Get_count(&status, MPI_BYTE, &bytes));
    peer_ = status.MPI_SOURCE;
    counts().received += bytes;
    if (!exact_) bytes_ = bytes;
    if (bytes == bytes_) return;
    throw std::runtime_error("rank " + std::to_string(peer_) + " sent " + std::to_string(bytes) +
                             " bytes where " + std::to_string(bytes_) +
                             " were expected; all ranks must pass the same size, dtype, "
                             "segment_bytes and max_count");
  }

  MPI_Request request() const { return request_; }
  int peer() const { return peer_; }
  std::size_t bytes() const { return bytes_; }

 private:
  std::string late(double timeout) const {
    int rank = 0;
    MPI_Comm_rank(comm_, &rank);
    const std::string peer = "rank " + std::to_string(peer_);
    const std::string fault = sends_                    ? peer + " did not receive a message from"
                              : peer_ == MPI_ANY_SOURCE ? "no rank has sent to"
                                                        : peer + " did not send to";
    char rest[64];
    std::snprintf(rest, sizeof rest, " rank %d within %g s", rank, timeout);
    return fault + rest + "; raise PAROPT_TIMEOUT if it is only slow";
  }

  // A message that has begun to arrive cannot be cancelled, and never ends if its sender is gone.
  // Once any transfer is left, the buffers are kept anyway.
  void give_up() {
    int ended = 0;
    MPI_Finalized(&ended);
    if (!ended && !sends_) {
      MPI_Cancel(&request_);
      const double patience = transfers_left ? 1e-3 : 1;
      for (const auto start = Clock::now(); !ended && seconds_since(start) < patience;) {
        MPI_Test(&request_, &ended, MPI_STATUS_IGNORE);
      }
    }
    if (ended) return;
    MPI_Request_free(&request_);
    ++transfers_left;
  }

  MPI_Request request_ = MPI_REQUEST_NULL;
  MPI_Comm comm_;
  int peer_;
  int bytes_;
  bool sends_;
  bool exact_;
};

}  // namespace paropt
