/*
 * One dqlite node on loopback, with default settings. The node with the ID 1 founds the cluster.
 *
 *     dqlite-node ID 127.0.0.1:PORT DIRECTORY
 */
#include <arpa/inet.h>
#include <dqlite.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* Turns off Nagle's algorithm, as a Go program that embeds dqlite does. With it, some writes would wait 40 ms for an acknowledgement. */
static int connect_to_node(void *unused, const char *node, int *fd) {
  int port = atoi(strchr(node, ':') + 1);
  struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
  *fd = socket(AF_INET, SOCK_STREAM, 0);
  setsockopt(*fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
  if (connect(*fd, (struct sockaddr *)&address, sizeof address) == 0) return 0;
  close(*fd);
  return DQLITE_ERROR;
}

int main(int count_of_words, char **words) {
  dqlite_node *node;
  if (count_of_words != 4 || dqlite_node_create(atoi(words[1]), words[2], words[3], &node) != 0) return 2;
  dqlite_node_set_connect_func(node, connect_to_node, NULL);
  if (dqlite_node_set_bind_address(node, words[2]) != 0 || dqlite_node_start(node) != 0) {
    fprintf(stderr, "dqlite: %s\n", dqlite_node_errmsg(node));
    return 1;
  }
  pause();
}
