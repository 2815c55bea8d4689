// The few calls of NCCL that we need, from a library that the caller has loaded. Its header is not
// needed to build them: these declarations have been part of its binary interface since
// version 2.7.
#pragma once

#include <dlfcn.h>

#include "bindings/cuda/context.hpp"

namespace paropt::bindings {

struct NcclError : std::runtime_error {
  using std::runtime_error::runtime_error;
};

class NcclLibrary {
 public:
  struct UniqueId {
    char bytes[128];
  };

  explicit NcclLibrary(Address handle) : handle_(reinterpret_cast<void*>(handle)) {}

  template <class Result, class... A>
  auto function(const char* name) const {
    void* const found = dlsym(handle_, name);
    if (found == nullptr) throw NcclError(std::string("NCCL lacks ") + name + "; upgrade it");
    return reinterpret_cast<Result (*)(A...)>(found);
  }

  template <class... A>
  void call(const char* name, A... arguments) const {
    check(name, function<int, A...>(name)(arguments...));
  }

  void check(const char* name, int status) const {
    if (status == 0) return;
    const char* const text = function<const char*, int>("ncclGetErrorString")(status);
    throw NcclError(std::string(name) + ": " + text);
  }

  // NCCL launches the calls of f together, and their errors may show only then.
  template <class F>
  void group(F f) const {
    call("ncclGroupStart");
    try {
      f();
    } catch (...) {
      function<int>("ncclGroupEnd")();
      throw;
    }
    call("ncclGroupEnd");
  }

  py::bytes unique_id() const {
    UniqueId id;
    {
      const py::gil_scoped_release release;
      call("ncclGetUniqueId", &id);
    }
    return {id.bytes, sizeof id.bytes};
  }

 private:
  void* handle_;
};

// Only `destroy` or `abort` frees it: a destructor would wait for the other ranks.
class NcclCommunicator {
 public:
  using Transfers = std::vector<std::pair<int, Span>>;  // by the rank in this communicator

  NcclCommunicator(const NcclLibrary& library, int device, int size, const std::string& name,
                   int rank)
      : library_(library), device_(device) {
    NcclLibrary::UniqueId id = {};
    name.copy(id.bytes, sizeof id.bytes);
    void* made = nullptr;
    const OnDevice on(device_);
    library_.call("ncclCommInitRank", &made, size, id, rank);
    handle_ = made;
  }

  void exchange(const Transfers& sends, const Transfers& receives, Address stream) const {
    constexpr int kUint8 = 1;
    const OnDevice on(device_);
    library_.group([&] {
      for (const auto& [name, way] : {std::pair("ncclSend", &sends), {"ncclRecv", &receives}}) {
        for (const auto& [rank, array] : *way) {
          library_.call(name, array.data, array.bytes(), kUint8, rank, usable(), as_stream(stream));
        }
      }
    });
  }

  // In place, by one of `ncclRedOp_t` for each vector.
  void allreduce(const std::vector<std::pair<Span, int>>& vectors, Address stream) const {
    const OnDevice on(device_);
    library_.group([&] {
      for (const auto& [one, op] : vectors) {
        library_.call("ncclAllReduce", one.data, one.data, one.size, type_of(one), op, usable(),
                      as_stream(stream));
      }
    });
  }

  void check() const {
    const py::gil_scoped_release release;
    int status = 0;
    library_.call("ncclCommGetAsyncError", usable(), &status);
    library_.check("an operation of NCCL has failed", status);
  }

  void end(const char* name) {
    const OnDevice on(device_);
    if (void* const handle = handle_.exchange(nullptr)) library_.call(name, handle);
  }

 private:
  static int type_of(const Span& array) {  // of ncclDataType_t
    constexpr std::string_view kLetters = "bBiIlLefdE";
    const std::size_t found = kLetters.find(array.type == 'q' ? 'l' : array.type);
    require(found != kLetters.npos, "NCCL has no such type");
    return static_cast<int>(found);
  }

  void* usable() const {
    if (handle_ == nullptr) throw NcclError("NCCL's communicator has been freed; make a new one");
    return handle_;
  }

  NcclLibrary library_;
  int device_;
  std::atomic<void*> handle_;
};

inline void bind_nccl(py::module_& m) {
  py::register_local_exception<NcclError>(m, "NcclError", PyExc_RuntimeError);
  py::class_<NcclLibrary>(m, "NcclLibrary", py::module_local())
      .def(py::init<Address>())
      .def("unique_id", &NcclLibrary::unique_id)
      .def("abort_together", [](const NcclLibrary& library, const py::list& communicators) {
        // NCCL then ends the kernels of all before it frees any, which waits for them.
        library.group([&] {
          for (const py::handle one : communicators) one.attr("abort")();
        });
      });
  py::class_<NcclCommunicator>(m, "NcclCommunicator", py::module_local())
      .def(py::init<const NcclLibrary&, int, int, const std::string&, int>())
      .def("exchange", &NcclCommunicator::exchange)
      .def("allreduce", &NcclCommunicator::allreduce)
      .def("check", &NcclCommunicator::check)
      .def("destroy", [](NcclCommunicator& self) { self.end("ncclCommDestroy"); })
      .def("abort", [](NcclCommunicator& self) { self.end("ncclCommAbort"); });
}

}  // namespace paropt::bindings
