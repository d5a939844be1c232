/*
 * lookup NAME...: calls getaddrinfo(3) for all names at once, each in a thread of its own.
 *
 * Prints a line for each name: the result of the call, and then the addresses. scene.py links it with glibc and musl.
 */

#include <netdb.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>

struct lookup {
    pthread_t thread;
    const char *name;
    int error;
    struct addrinfo *found;
};

static pthread_barrier_t start;

static void *resolve(void *argument)
{
    struct lookup *lookup = argument;
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM};

    pthread_barrier_wait(&start);
    lookup->error = getaddrinfo(lookup->name, NULL, &hints, &lookup->found);
    return NULL;
}

int main(int argc, char **argv)
{
    int count = argc - 1;
    struct lookup *lookups = calloc(count, sizeof *lookups);
    if (!lookups || pthread_barrier_init(&start, NULL, count))
        return 1;

    for (int i = 0; i < count; i++) {
        lookups[i].name = argv[i + 1];
        if (pthread_create(&lookups[i].thread, NULL, resolve, &lookups[i]))
            return 1;
    }

    for (int i = 0; i < count; i++) {
        pthread_join(lookups[i].thread, NULL);
        printf("%d", lookups[i].error);
        for (struct addrinfo *one = lookups[i].found; one; one = one->ai_next) {
            char address[64];
            if (getnameinfo(one->ai_addr, one->ai_addrlen, address, sizeof address, NULL, 0, NI_NUMERICHOST))
                return 1;
            printf(" %s", address);
        }
        printf("\n");
    }
    return 0;
}
