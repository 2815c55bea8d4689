// Memory that all ranks of a node share: an unnamed file that each of them maps.
//
// The system frees it when the last rank unmaps it or ends, even by a crash. Its pages are ordinary
// memory, so that the size of /dev/shm, 64 MB in a container, does not limit it. If a rank may not
// open the file of another, as between containers, a file in /dev/shm is used instead. All pages
// are allocated at once: one that is missing later would end the process.
#pragma once

#include <mpi.h>

#include <cstddef>
#include <new>
#include <string>
#include <utility>

namespace paropt {

// Python sees a MemoryError.
class NoSharedMemory : public std::bad_alloc {
 public:
  explicit NoSharedMemory(std::string text) : text_(std::move(text)) {}
  const char* what() const noexcept override { return text_.c_str(); }

 private:
  std::string text_;
};

class SharedSegment {
 public:
  // Collective over `node`, whose ranks are on one machine: allocate `bytes` for every rank, all
  // zero. Throws NoSharedMemory on every rank or on none.
  // If `lazy`, the pages of an unnamed file are allocated when they are first used.
  SharedSegment(MPI_Comm node, std::size_t bytes, bool lazy = false);

  // Local: the other ranks keep the memory.
  ~SharedSegment() { unmap(); }
  SharedSegment(const SharedSegment&) = delete;
  SharedSegment& operator=(const SharedSegment&) = delete;

  // The memory of a rank, on separate pages, which NUMA places near the first rank to touch them.
  char* base(int rank) const { return begin_ + static_cast<std::size_t>(rank) * stride_; }
  std::size_t bytes() const { return bytes_; }

  // Touch this rank's memory, and merge its pages into huge ones if possible. They need 512 times
  // fewer TLB entries, which speeds up passes over long vectors.
  void touch();

 private:
  struct Address;
  int share(MPI_Comm node, bool named);
  int map(int file, const Address& address, bool named);
  void unmap();

  std::size_t bytes_;
  bool lazy_ = false;
  std::size_t stride_ = 0;
  std::size_t total_ = 0;
  int rank_ = 0;
  char* room_ = nullptr;  // the reserved addresses, more than the file needs
  char* begin_ = nullptr;
};

}  // namespace paropt
