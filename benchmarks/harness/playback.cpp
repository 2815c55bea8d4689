// A peer that takes no core: records what a rank receives, and plays it back; for LD_PRELOAD.
//
// During the playback a send ends at once, and a receive is a copy of the next recorded message
// with its tag. So the rank must repeat what it did. This is for MPICH, whose requests are
// integers.
#include <mpi.h>

#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <map>
#include <mutex>
#include <vector>

namespace {

enum Mode { kLive, kRecording, kPlaying };
constexpr MPI_Request kFirstPlayed = 0x7f000000;  // no request of MPICH begins with these bits

struct Message {
  int source;
  const char* place = nullptr;  // until it has arrived
  std::vector<char> bytes = {};
};

Mode mode = kLive;
std::mutex mutex;
std::map<int, std::deque<Message>> recorded;  // by tag, in the order of their receives
std::map<int, std::size_t> played;            // how many of them
std::map<MPI_Request, Message*> awaited;
std::vector<const Message*> ended;  // by the number of a request; null for a send
double copying = 0;                 // seconds

MPI_Request ended_request(const Message* message) {
  ended.push_back(message);
  return kFirstPlayed + static_cast<int>(ended.size() - 1);
}

}  // namespace

extern "C" {

void playback_record() {
  recorded.clear();
  mode = kRecording;
}

void playback_play() {
  played.clear();
  ended.clear();
  copying = 0;
  mode = kPlaying;
}

// Returns the seconds that the played receives took.
double playback_stop() {
  mode = kLive;
  return copying;
}

int MPI_Isend(const void* data, int count, MPI_Datatype type, int to, int tag, MPI_Comm comm,
              MPI_Request* request) {
  if (mode != kPlaying) return PMPI_Isend(data, count, type, to, tag, comm, request);
  const std::lock_guard lock(mutex);
  *request = ended_request(nullptr);
  return MPI_SUCCESS;
}

int MPI_Irecv(void* data, int count, MPI_Datatype type, int from, int tag, MPI_Comm comm,
              MPI_Request* request) {
  if (mode == kLive) return PMPI_Irecv(data, count, type, from, tag, comm, request);
  const std::lock_guard lock(mutex);
  if (mode == kRecording) {
    const int error = PMPI_Irecv(data, count, type, from, tag, comm, request);
    awaited[*request] = &recorded[tag].emplace_back(Message{from, static_cast<char*>(data)});
    return error;
  }
  const std::size_t number = played[tag]++;
  if (number >= recorded[tag].size() || recorded[tag][number].bytes.size() > std::size_t(count)) {
    std::fputs("playback.cpp: the rank expects another message than it has recorded\n", stderr);
    std::abort();
  }
  const Message& message = recorded[tag][number];
  const auto start = std::chrono::steady_clock::now();
  std::memcpy(data, message.bytes.data(), message.bytes.size());
  copying += std::chrono::duration<double>(std::chrono::steady_clock::now() - start).count();
  *request = ended_request(&message);
  return MPI_SUCCESS;
}

int MPI_Test(MPI_Request* request, int* flag, MPI_Status* status) {
  if (mode == kLive) return PMPI_Test(request, flag, status);
  const std::lock_guard lock(mutex);
  const MPI_Request tested = *request;
  if (mode == kPlaying && tested >= kFirstPlayed) {
    if (const Message* const message = ended[tested - kFirstPlayed]) {
      PMPI_Status_set_elements(status, MPI_BYTE, static_cast<int>(message->bytes.size()));
      status->MPI_SOURCE = message->source;
    }
    *request = MPI_REQUEST_NULL;
    *flag = 1;
    return MPI_SUCCESS;
  }
  const int error = PMPI_Test(request, flag, status);
  if (const auto found = awaited.find(tested); *flag && found != awaited.end()) {
    int bytes = 0;
    PMPI_Get_count(status, MPI_BYTE, &bytes);
    found->second->bytes.assign(found->second->place, found->second->place + bytes);
    awaited.erase(found);
  }
  return error;
}

}  // extern "C"
