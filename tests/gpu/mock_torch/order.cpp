// Vector clocks for the emulated device. Work still runs at once; the clocks show what a GPU would
// have been allowed to reorder. Each stream has a clock, and the host has one for all its threads.
// This file includes nothing of PyTorch, so that compiling it with optimization takes little time.
#include "order.h"

#include <signal.h>
#include <sys/mman.h>

#include <deque>
#include <map>
#include <mutex>
#include <set>
#include <string>
#include <vector>

namespace {
using Clock = std::map<long, long>;  // by stream: the time until which its work is complete
struct Access {
  const char *start, *stop;
  long stream, time;
  bool writes;
  const char* name;
  const char* reuse = nullptr;  // the kind of race, if the memory had another owner at that time
};
struct Block {
  size_t size;
  long stream;  // whose pool it belongs to; HOST for pinned memory
  std::set<long> recorded;
  std::vector<Access> accesses;
};
struct State {
  std::recursive_mutex lock;
  bool is_on = false;
  long time = 0;
  Clock host;
  std::map<long, Clock> clocks;
  std::deque<Clock> events{1};
  std::map<const char*, Block> blocks;
  std::map<long, std::vector<Access>> freed;  // by pool: unfinished accesses to its free memory
  std::set<const char*> guarded;              // pinned blocks with an unfinished copy
  std::set<std::string, std::less<>> names, races;
  struct sigaction previous;
}& state = *new State;  // tensors outlive static destructors
thread_local Access operation;
thread_local std::vector<const char*> opened;  // the pinned blocks that `operation` uses
#define LOCKED std::lock_guard<std::recursive_mutex> held(state.lock)

bool has_reached(const Clock& clock, long stream, long time) {
  auto entry = clock.find(stream);
  return time <= (entry == clock.end() ? 0 : entry->second);
}
bool is_over(const Access& access, const Clock& clock) {
  return has_reached(clock, access.stream, access.time) ||
         has_reached(state.host, access.stream, access.time);
}
Clock& clock_of(long stream) { return stream == HOST ? state.host : state.clocks[stream]; }
void join(Clock& into, const Clock& from) {
  for (auto [stream, time] : from) into[stream] = std::max(into[stream], time);
}
void report(const char* kind, const char* first, const char* second) {
  state.races.insert(std::string(kind) + ": " + first + ", then " + second);
}
std::pair<const char* const, Block>* block_at(const void* address) {
  auto entry = state.blocks.upper_bound(static_cast<const char*>(address));
  if (entry == state.blocks.begin()) return nullptr;
  --entry;
  return address < entry->first + entry->second.size ? &*entry : nullptr;
}

// The pages of a pinned block are protected until the host has waited for its copies.
void protect(const char* start, int mode) {
  mprotect(const_cast<char*>(start), state.blocks[start].size, mode);
}
void on_fault(int, siginfo_t* info, void*) {
  LOCKED;
  if (!order_is_pinned(info->si_addr)) return (void)sigaction(SIGSEGV, &state.previous, nullptr);
  auto& [start, block] = *block_at(info->si_addr);
  for (auto& copy : block.accesses) report("pinned memory is in use", copy.name, "the host");
  protect(start, PROT_READ | PROT_WRITE);
}
void guard(const char* start) {
  struct sigaction handler = {}, before;
  handler.sa_sigaction = on_fault;
  handler.sa_flags = SA_SIGINFO;
  sigaction(SIGSEGV, &handler, &before);  // each time, because MPI and pytest install theirs
  if (before.sa_sigaction != on_fault) state.previous = before;
  int mode = PROT_READ | PROT_WRITE;
  for (auto& copy : state.blocks[start].accesses) mode &= copy.writes ? PROT_NONE : PROT_READ;
  protect(start, mode);
  if (mode & PROT_WRITE)
    state.guarded.erase(start);
  else
    state.guarded.insert(start);
}
void open_finished_copies() {
  auto is_finished = [](auto& copy) { return is_over(copy, state.host); };
  for (const char* start : std::set(state.guarded))
    if (std::erase_if(state.blocks[start].accesses, is_finished)) guard(start);
}
}  // namespace

extern "C" {
void order_enable() { state.is_on = true; }

// A caching allocator gives freed memory to the next tensor of the same stream, without waiting.
void order_allocated(const void* address, size_t size, long stream) {
  LOCKED;
  auto* start = static_cast<const char*>(address);
  Clock& now = state.clocks[stream];
  std::erase_if(state.freed[stream], [&](auto& access) { return is_over(access, now); });
  Block& block = state.blocks[start] = Block{size, stream, {}, state.freed[stream]};
  block.accesses.push_back({0, 0, stream, now[stream], true, "the allocation",
                            "new memory is used without waiting for its stream"});
  for (auto& access : block.accesses) {
    access.start = start;
    access.stop = start + size;
  }
}
void order_released(void* start) {
  LOCKED;
  Block block = std::move(state.blocks.extract(static_cast<char*>(start)).mapped());
  state.guarded.erase(static_cast<char*>(start));
  if (block.stream == HOST) return (void)munmap(start, block.size);
  for (auto access : block.accesses)
    if (!access.reuse && !block.recorded.count(access.stream) &&
        !is_over(access, state.clocks[block.stream])) {
      access.reuse = "freed memory is reused without record_stream";
      state.freed[block.stream].push_back(access);
    }
}
void order_record_stream(const void* address, long stream) {
  LOCKED;
  if (auto* entry = block_at(address)) entry->second.recorded.insert(stream);
}
void* order_allocate_pinned(size_t size) {
  LOCKED;
  void* start = mmap(0, size + 1, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  state.blocks[static_cast<char*>(start)] = Block{size + 1, HOST};
  return start;
}
bool order_is_pinned(const void* address) {
  LOCKED;
  auto* entry = block_at(address);
  return entry && entry->second.stream == HOST;
}

void order_begin(const char* name, long stream) {
  LOCKED;
  operation.name = state.names.insert(name).first->c_str();
  operation.stream = stream;
  operation.time = state.clocks[stream][stream] = ++state.time;
}
void order_access(const char* start, long size, bool writes) {
  LOCKED;
  auto* entry = size && state.is_on ? block_at(start) : nullptr;
  if (!entry) return;
  const Access access{start, start + size, operation.stream, operation.time, writes, operation.name};
  const Clock& now = state.clocks[access.stream];
  std::erase_if(entry->second.accesses, [&](const Access& old) {
    if (access.stop <= old.start || old.stop <= start) return false;
    if ((writes || old.writes) && !is_over(old, now)) {
      const char* after_write = writes ? "write after write" : "read after write";
      const char* kind = old.writes ? after_write : "write after read";
      report(old.reuse ? old.reuse : kind, old.name, access.name);
    }
    bool is_covered = start <= old.start && old.stop <= access.stop;
    bool is_weaker = writes || (!old.writes && old.stream == access.stream);
    return (is_covered && is_weaker) || is_over(old, state.host);
  });
  entry->second.accesses.push_back(access);
  if (entry->second.stream == HOST) {
    state.guarded.erase(opened.emplace_back(entry->first));
    protect(entry->first, PROT_READ | PROT_WRITE);
  }
}
bool order_end() {
  LOCKED;
  for (auto* start : opened)
    if (order_is_pinned(start)) guard(start);
  opened.clear();
  return !state.races.empty();
}

long order_record(long stream) {
  LOCKED;
  Clock& now = state.clocks[stream];
  // Without this, each clock would have an entry for every stream of the earlier tests.
  std::erase_if(now, [](auto& entry) { return has_reached(state.host, entry.first, entry.second); });
  state.events.push_back(now);
  return state.events.size() - 1;
}
void order_wait(long stream, long event) {
  LOCKED;
  join(clock_of(stream), state.events[event]);
  if (stream == HOST) open_finished_copies();
}
void order_synchronize() {
  LOCKED;
  for (auto& [stream, clock] : state.clocks) join(state.host, clock);
  open_finished_copies();
}
bool order_has_waited(long stream, long event) {
  LOCKED;
  for (auto [other, time] : state.events[event])
    if (!is_over({0, 0, other, time}, clock_of(stream))) return false;
  return true;
}
const char* order_take_races() {
  LOCKED;
  thread_local std::string lines;
  lines.clear();
  for (auto& race : state.races) lines += race + "\n";
  state.races.clear();
  return lines.c_str();
}
}
