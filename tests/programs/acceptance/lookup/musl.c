// Resolves each line of standard input with the C library, and prints the first address or the error.

#include <netdb.h>
#include <stdio.h>
#include <string.h>

int main(void) {
    char name[256], address[64];
    while (fgets(name, sizeof name, stdin)) {
        name[strcspn(name, "\n")] = '\0';
        struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
        int error = getaddrinfo(name, NULL, &hints, &found);
        if (error == 0) {
            error = getnameinfo(found->ai_addr, found->ai_addrlen, address, sizeof address, NULL, 0, NI_NUMERICHOST);
            freeaddrinfo(found);
        }
        puts(error == 0 ? address : gai_strerror(error));
        fflush(stdout);
    }
    return 0;
}
