/* Count the calls of Python's allocator for objects. Python has no such counter, and tracemalloc sees only the blocks
 * that are still in use. The GIL protects the count. */
#include <Python.h>

static PyMemAllocatorEx original;
static int count;

static void *counting_malloc(void *context, size_t size) {
    count++;
    return original.malloc(context, size);
}

static void *counting_calloc(void *context, size_t items, size_t size) {
    count++;
    return original.calloc(context, items, size);
}

void start_counting(void) {
    PyMem_GetAllocator(PYMEM_DOMAIN_OBJ, &original);
    PyMemAllocatorEx counting = original;
    counting.malloc = counting_malloc;
    counting.calloc = counting_calloc;
    count = 0;
    PyMem_SetAllocator(PYMEM_DOMAIN_OBJ, &counting);
}

int stop_counting(void) {
    PyMem_SetAllocator(PYMEM_DOMAIN_OBJ, &original);
    return count;
}
