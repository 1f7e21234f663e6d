// The race checker of the emulated device; see order.cpp. A stream is named by its id times 16 plus
// its device, and an event by a number from `order_record`. Event 0 is always complete.
#include <cstddef>

constexpr long HOST = -1;  // in place of a stream

extern "C" {
void order_allocated(const void* start, size_t size, long stream);
void order_released(void* start);
void order_record_stream(const void* address, long stream);
void* order_allocate_pinned(size_t size);
bool order_is_pinned(const void* address);

// An operation of this thread. `order_end` returns whether there are unread races.
void order_begin(const char* name, long stream);
void order_access(const char* start, long size, bool writes);
bool order_end();

long order_record(long stream);
void order_wait(long stream, long event);
void order_synchronize();
}
