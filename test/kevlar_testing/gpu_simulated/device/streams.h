// Streams of the simulated device: queues of operations, what is ordered behind what, and who forgot to order it.
#pragma once

#include <Python.h>

#include <algorithm>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <set>
#include <string>
#include <vector>

namespace simulated {

constexpr int PER_DEVICE = 4096; // Device n has the streams from n * PER_DEVICE on. The first is its default stream.
constexpr size_t LONGEST_QUEUE = 20000;
constexpr size_t MOST_ACCESSES = 512; // that are remembered of one piece of memory

// Of each stream, how many of its operations are known to have come before.
using Clock = std::map<int, uint64_t>;

inline void join(Clock& one, const Clock& other) {
  for (auto& [stream, count] : other)
    one[stream] = std::max(one[stream], count);
}

// Code of Python and a place in it, innermost first.
using Lines = std::vector<std::pair<PyCodeObject*, int>>;

struct Span {
  uintptr_t memory; // where the tensor's storage begins
  uintptr_t begin, end;
  bool write;
};

struct Operation {
  std::string name;
  Lines from;
  std::function<void()> run;
  std::function<std::vector<Span>()> touches; // asked right before it runs, when its indices are there
  Clock clock = {}; // itself included
};

struct Access {
  int stream;
  uint64_t number;
  Clock clock;
  Span span;
  std::string name;
  Lines from;
};

struct Queue {
  std::deque<Operation> waiting;
  uint64_t issued = 0, done = 0;
  Clock clock;
};

inline std::recursive_mutex mutex;
inline std::map<int, Queue> queues;
inline Clock host; // what the host has waited for
inline std::map<uintptr_t, std::vector<Access>> accesses;
inline std::set<std::string> findings;
inline uint64_t checked = 0;

// An operation that ends may need the interpreter. So nobody waits for the mutex who holds that.
struct Locked {
  Locked() {
    if (mutex.try_lock())
      return;
    PyThreadState* python = PyGILState_Check() ? PyEval_SaveThread() : nullptr;
    mutex.lock();
    if (python)
      PyEval_RestoreThread(python);
  }
  ~Locked() {
    mutex.unlock();
  }
};

// Where in Python this thread is.
inline Lines lines() {
  Lines found;
  auto state = PyGILState_Ensure();
  PyFrameObject* frame = PyEval_GetFrame();
  Py_XINCREF(frame);
  while (frame && found.size() < 16) {
    found.emplace_back(PyFrame_GetCode(frame), PyFrame_GetLasti(frame)); // Code is never freed here: there is little.
    PyFrameObject* outer = PyFrame_GetBack(frame);
    Py_DECREF(frame);
    frame = outer;
  }
  Py_XDECREF(frame);
  PyGILState_Release(state);
  return found;
}

inline std::string text(const Lines& lines) {
  std::string result;
  auto state = PyGILState_Ensure();
  for (auto& [code, at] : lines) {
    std::string file = PyUnicode_AsUTF8(code->co_filename);
    if (file.find("/torch/") == std::string::npos && file.find("/simulated_gpu.py") == std::string::npos)
      result += "\n      " + file + ":" + std::to_string(PyCode_Addr2Line(code, at));
  }
  PyGILState_Release(state);
  return result;
}

inline bool ordered(const Clock& clock, int stream, uint64_t number) {
  auto found = clock.find(stream);
  return found != clock.end() && found->second >= number;
}

// Compares what an operation touches with what others touched before it that nothing orders.
inline void check(int stream, uint64_t number, const Operation& operation) {
  ++checked;
  for (auto& span : operation.touches()) {
    std::vector<Access> kept;
    for (auto& before : accesses[span.memory]) {
      bool behind = ordered(operation.clock, before.stream, before.number);
      bool overlap = span.begin < before.span.end && before.span.begin < span.end;
      if (overlap && !behind && before.stream != stream && (span.write || before.span.write))
        findings.insert(
            before.name + (before.span.write ? " writes" : " reads") + " memory that " + operation.name +
            (span.write ? " writes" : " reads") + ", and nothing orders them\n    the one:" + text(before.from) +
            "\n    the other:" + text(operation.from));
      // Whoever is ordered behind this operation is ordered behind what came before it.
      bool covered = behind && span.begin <= before.span.begin && before.span.end <= span.end;
      if (!covered || (before.span.write && !span.write))
        kept.push_back(std::move(before));
    }
    if (kept.size() > MOST_ACCESSES)
      kept.erase(kept.begin(), kept.begin() + MOST_ACCESSES / 2);
    kept.push_back({stream, number, operation.clock, span, operation.name, operation.from});
    accesses[span.memory] = std::move(kept);
  }
}

// Runs a stream up to this operation, and before each one what it is ordered behind.
inline void run_until(int stream, uint64_t number) {
  auto& queue = queues[stream];
  while (queue.done < number) {
    for (auto& [other, count] : queue.waiting.front().clock)
      if (other != stream)
        run_until(other, count);
    Operation next = std::move(queue.waiting.front());
    queue.waiting.pop_front();
    ++queue.done;
    if (next.touches)
      check(stream, queue.done, next);
    if (next.run)
      next.run();
  }
}

// The host waits.
inline void wait_for(Clock clock) {
  for (auto& [stream, count] : clock)
    run_until(stream, count);
  join(host, clock);
}

inline void wait_for_stream(int stream) {
  wait_for(queues[stream].clock);
}

// Whether all that is here has been done. If not, the device goes on a little, as it does while somebody looks.
inline bool done(Clock clock) {
  for (auto& [stream, count] : clock)
    if (queues[stream].done < count) {
      run_until(stream, queues[stream].done + 1);
      return false;
    }
  join(host, clock);
  return true;
}

inline void issue(int stream, Operation operation) {
  auto& queue = queues[stream];
  join(queue.clock, host);
  queue.clock[stream] = ++queue.issued;
  operation.clock = queue.clock;
  queue.waiting.push_back(std::move(operation));
  if (queue.waiting.size() > LONGEST_QUEUE)
    run_until(stream, queue.issued);
}

} // namespace simulated
