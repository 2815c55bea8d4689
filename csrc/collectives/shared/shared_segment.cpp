// The contract is in shared_segment.hpp.
#include "shared_segment.hpp"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include "collectives/transport/mpi_common.hpp"

namespace paropt {
namespace {

constexpr std::size_t kPage = 4096;
constexpr std::size_t kHuge = 2 * 1024 * 1024;
constexpr std::size_t kHugeFrom = 2 * kHuge;  // bytes per rank from which huge pages are used
#ifndef MADV_COLLAPSE
constexpr int MADV_COLLAPSE = 25;  // since Linux 6.1; works with any setting for shared memory
#endif

std::size_t up(std::size_t bytes, std::size_t unit) { return (bytes + unit - 1) / unit * unit; }

std::string megabytes(double bytes) {
  char text[32];
  std::snprintf(text, sizeof text, "%.1f MB", bytes / 1e6);
  return text;
}

std::string free_in_folder() {
  struct statvfs found;
  if (statvfs("/dev/shm", &found) != 0) return "there is no /dev/shm";
  return "/dev/shm has " + megabytes(static_cast<double>(found.f_bavail) * found.f_frsize) +
         " free";
}

}  // namespace

// Where the other ranks find the file of rank 0. In another container the path may lead to another
// file, which has a different device or inode number.
struct SharedSegment::Address {
  char path[64];
  dev_t device;
  ino_t inode;

  // Returns the open file, or a negative error number.
  int create(bool named, std::size_t bytes) {
    std::strcpy(path, "/dev/shm/paropt-XXXXXX");
    const int file = named ? mkostemp(path, O_CLOEXEC) : memfd_create("paropt", MFD_CLOEXEC);
    if (!named) std::snprintf(path, sizeof path, "/proc/%d/fd/%d", getpid(), file);
    struct stat made;
    if (file < 0 || ftruncate(file, static_cast<off_t>(bytes)) != 0 || fstat(file, &made) != 0) {
      const int fault = errno;
      if (file >= 0) close(file);
      return -fault;
    }
    device = made.st_dev;
    inode = made.st_ino;
    return file;
  }

  bool leads_to(int file) const {
    struct stat found;
    return fstat(file, &found) == 0 && found.st_dev == device && found.st_ino == inode;
  }
};

SharedSegment::SharedSegment(MPI_Comm node, std::size_t bytes, bool lazy)
    : bytes_(bytes), lazy_(lazy) {
  const ErrorsReturn errors_return(node);
  int size = 0;
  MPI_CHECK(MPI_Comm_rank(node, &rank_));
  MPI_CHECK(MPI_Comm_size(node, &size));
  stride_ = up(bytes, bytes < kHugeFrom ? std::max<std::size_t>(kPage, getpagesize()) : kHuge);
  total_ = stride_ * static_cast<std::size_t>(size);
  if (share(node, false) == 0) return;
  const int fault = share(node, true);
  if (fault == 0) return;
  throw NoSharedMemory("the " + std::to_string(size) + " ranks of a node cannot share " +
                       megabytes(static_cast<double>(total_)) +
                       " of memory: " + std::strerror(fault) + ", " + free_in_folder());
}

// Let all ranks map one file; return 0 or an error number, the same on all of them.
int SharedSegment::share(MPI_Comm node, bool named) {
  Address address{};
  int file = rank_ == 0 ? address.create(named, total_) : -1;
  MPI_CHECK(MPI_Bcast(&address, sizeof address, MPI_BYTE, 0, node));
  if (rank_ > 0 && (file = open(address.path, O_RDWR | O_CLOEXEC)) < 0) file = -errno;
  int fault = map(file, address, named);
  MPI_CHECK(MPI_Allreduce(MPI_IN_PLACE, &fault, 1, MPI_INT, MPI_MAX, node));
  if (file >= 0) close(file);
  if (named && rank_ == 0) unlink(address.path);
  if (fault != 0) unmap();
  return fault;
}

int SharedSegment::map(int file, const Address& address, bool named) {
  if (file < 0) return -file;
  if (!address.leads_to(file)) return ENOENT;
  const auto own = static_cast<off_t>(stride_ * static_cast<std::size_t>(rank_));
  int fault = lazy_ && !named ? 0 : EINTR;
  while (fault == EINTR) fault = posix_fallocate(file, own, static_cast<off_t>(bytes_));
  if (fault != 0) return fault;
  // Linux maps a huge page only if address and file offset are equal modulo its size.
  void* const room = mmap(nullptr, total_ + kHuge, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (room == MAP_FAILED) return errno;
  room_ = static_cast<char*>(room);
  begin_ = room_ + (kHuge - reinterpret_cast<std::uintptr_t>(room) % kHuge) % kHuge;
  void* const view = mmap(begin_, total_, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, file, 0);
  return view == MAP_FAILED ? errno : 0;
}

void SharedSegment::unmap() {
  if (room_ != nullptr) munmap(room_, total_ + kHuge);
  room_ = nullptr;
}

void SharedSegment::touch() {
  std::memset(base(rank_), 0, bytes_);
  if (bytes_ >= kHugeFrom) madvise(base(rank_), bytes_ / kHuge * kHuge, MADV_COLLAPSE);
}

}  // namespace paropt
