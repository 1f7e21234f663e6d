// Calls kernels of a shared library on arrays in a shared file, for the tests under qemu-user.
//
// Usage: call_kernel LIBRARY FILE. Each line of the input is a symbol followed by its arguments:
// "pOFFSET" (a pointer into FILE), "iINTEGER" or "dDOUBLE". Each line of the output is its result.
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { WORDS = 20, DOUBLES = 8 };

// AAPCS64 assigns integer and floating-point arguments to separate registers, and gives every
// integer on the stack 8 bytes. One prototype therefore fits all kernels with at most 8 doubles.
#define FOUR(type) type, type, type, type
typedef int Kernel(FOUR(double), FOUR(double), FOUR(long), FOUR(long), FOUR(long), FOUR(long),
                   FOUR(long));
#define FROM(array, i) array[i], array[i + 1], array[i + 2], array[i + 3]

static int fail(const char *message) {
    fprintf(stderr, "call_kernel: %s\n", message);
    return 1;
}

int main(int argc, char **argv) {
    if (argc != 3) return fail("usage: call_kernel LIBRARY FILE");
    void *library = dlopen(argv[1], RTLD_NOW);
    if (!library) return fail(dlerror());
    int file = open(argv[2], O_RDWR);
    size_t size = lseek(file, 0, SEEK_END);
    char *memory = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (memory == MAP_FAILED) return fail("cannot map the file");
    char line[2048];
    while (fgets(line, sizeof line, stdin)) {
        Kernel *kernel = (Kernel *)dlsym(library, strtok(line, " \n"));
        if (!kernel) return fail(dlerror());
        long w[WORDS] = {0};
        double d[DOUBLES] = {0};
        int words = 0, doubles = 0;
        for (char *token; (token = strtok(NULL, " \n"));) {
            if (*token == 'd' ? doubles == DOUBLES : words == WORDS)
                return fail("too many arguments");
            if (*token == 'd')
                d[doubles++] = strtod(token + 1, NULL);
            else
                w[words++] = atol(token + 1) + (*token == 'p' ? (long)memory : 0);
        }
        printf("%d\n", kernel(FROM(d, 0), FROM(d, 4), FROM(w, 0), FROM(w, 4), FROM(w, 8),
                              FROM(w, 12), FROM(w, 16)));
        fflush(stdout);
    }
    return 0;
}
