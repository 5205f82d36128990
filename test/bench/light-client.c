/*
 * A client with almost no overhead, so that a benchmark measures the server. Each connection has one request in flight.
 *
 *     light-client PORT CLIENTS RATE SECONDS COUNT PROTOCOL...
 *
 *     http METHOD PATH BODY    HTTP/1.1; a "#" in PATH becomes a new number each time
 *     grpc Put|Range BYTES     etcd's KV service; Put uses a new key each time
 *     dqlite Exec|Query SQL    dqlite's wire protocol, with a prepared statement
 *
 * If RATE is 0, each client's next request is due when its last one is answered. Otherwise RATE requests a second fall due at random times
 * (a Poisson process), however slow the server is. A request's latency counts from when it was due, even if no connection was free then.
 *
 * No request falls due after SECONDS or after COUNT requests. The program prints one line of JSON, or fails at the first unsuccessful
 * response.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <math.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, SETTINGS = 4, PING = 6, GOAWAY = 7, WINDOW_UPDATE = 8 }; /* RFC 9113, 6 */
enum { END_STREAM = 1, ACK = 1, END_HEADERS = 4, FRAME_HEAD = 9, GRPC_PREFIX = 5, REQUEST_MAX = 8192 };
enum { FAILURE = 0, OPEN = 3, PREPARE = 4, EXEC = 5, QUERY = 6, WORD = 8 }; /* dqlite's message types, and its unit of length */

typedef struct {
  int fd, has_message;
  uint32_t stream;
  size_t received, unacknowledged;
  double due_ms;
  unsigned char in[1 << 16];
} Connection;

static enum { HTTP, GRPC, DQLITE } protocol;
static int port;
static const char *method, *path, *body;
static unsigned long long next_number;

static double now_ms(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1e3 + now.tv_nsec / 1e6;
}

static void fail(const char *what, const char *why) {
  fprintf(stderr, "%s: %s\n", what, why);
  exit(1);
}

static void send_all(Connection *to, const void *bytes, size_t length) {
  if (write(to->fd, bytes, length) != (ssize_t)length) fail("write", strerror(errno));
}

static unsigned char *put_number(unsigned char *at, uint32_t number, int bytes) {
  while (bytes-- > 0) *at++ = number >> 8 * bytes;
  return at;
}

/* Writes a one-byte length and then the text, as HPACK and protobuf do for short strings. */
static unsigned char *put_text(unsigned char *at, const char *text) {
  *at = strlen(text);
  return mempcpy(at + 1, text, *at);
}

static unsigned char *put_frame(unsigned char *at, int type, int flags, uint32_t stream, const void *payload, size_t length) {
  at = put_number(put_number(put_number(put_number(at, length, 3), type, 1), flags, 1), stream, 4);
  return mempcpy(at, payload, length);
}

static void send_frame(Connection *to, int type, int flags, const void *payload, size_t length) {
  unsigned char frame[64];
  send_all(to, frame, put_frame(frame, type, flags, 0, payload, length) - frame);
}

static void send_http(Connection *to) {
  char request[REQUEST_MAX], number[24] = "";
  const char *mark = strchrnul(path, '#');
  if (*mark) sprintf(number, "%llu", next_number++);
  int length = snprintf(request, sizeof request, "%s %.*s%s%s HTTP/1.1\r\nHost: 127.0.0.1:%d\r\nContent-Length: %zu\r\n\r\n%s", method,
                        (int)(mark - path), path, number, *mark ? mark + 1 : "", port, strlen(body), body);
  if (length >= REQUEST_MAX) fail("request", "too long");
  send_all(to, request, length);
}

/* Header fields are literals that are never indexed (RFC 7541, 6.2.2), except for ":method POST" and ":scheme http". */
static void send_grpc(Connection *to) {
  unsigned char fields[256], message[REQUEST_MAX], request[2 * REQUEST_MAX], *at = mempcpy(fields, "\x83\x86\x04", 3);
  char text[64];
  int is_put = strcmp(method, "Put") == 0, value_bytes = atoi(path);
  snprintf(text, sizeof text, "/etcdserverpb.KV/%s", method);
  at = put_text(mempcpy(put_text(at, text), "\x01", 1), "127.0.0.1");
  at = put_text(mempcpy(at, "\x0f\x10", 2), "application/grpc");
  at = put_text(put_text(mempcpy(at, "", 1), "te"), "trailers");
  unsigned char *end = put_frame(request, HEADERS, END_HEADERS, to->stream, fields, at - fields);

  sprintf(text, "row/%llu", is_put ? next_number++ : 0);
  at = put_text(mempcpy(message + GRPC_PREFIX, "\x0a", 1), text);
  if (is_put) {
    if (value_bytes < 128 || value_bytes > REQUEST_MAX / 2) fail("BYTES", "must be from 128 to 4096");
    at = put_number(put_number(put_number(at, 0x12, 1), value_bytes | 0x80, 1), value_bytes >> 7, 1);
    at = (unsigned char *)memset(at, 'x', value_bytes) + value_bytes;
  }
  put_number(put_number(message, 0, 1), at - message - GRPC_PREFIX, 4);
  send_all(to, request, put_frame(end, DATA, END_STREAM, to->stream, message, at - message) - request);
}

/* The body is the text, with words of 0 before and after it. A connection's first database and first statement have the ID 0. */
static void send_dqlite(Connection *to, int type, int before, const char *text, int after) {
  uint64_t message[REQUEST_MAX / WORD] = {0}, words = before + (text ? strlen(text) / WORD + 1 : 0) + after;
  if (words >= REQUEST_MAX / WORD) fail("request", "too long");
  message[0] = htole64(words | (uint64_t)type << 32);
  if (text) strcpy((char *)&message[1 + before], text);
  send_all(to, message, (1 + words) * WORD);
}

static void send_request(Connection *to, double due_ms) {
  to->due_ms = due_ms;
  to->has_message = 0;
  if (protocol == HTTP) send_http(to);
  else if (protocol == GRPC) send_grpc(to);
  else send_dqlite(to, strcmp(method, "Exec") == 0 ? EXEC : QUERY, 1, NULL, 0);
}

static int is_answered_by_http(Connection *from) {
  char *answer = (char *)from->in;
  answer[from->received] = 0;
  char *head_end = strstr(answer, "\r\n\r\n"), *length = strcasestr(answer, "content-length:");
  if (head_end == NULL) return 0;
  if (length == NULL || length > head_end) fail("no length", answer);
  if (from->received < head_end + 4 - answer + strtoul(length + 15, NULL, 10)) return 0;
  if (strncmp(answer + 9, "200", 3) != 0 || strstr(head_end, "\"error\"")) fail("refused", answer);
  from->received = 0;
  return 1;
}

/* A failed call has no message, so the trailers need not be decoded. */
static int is_answered_by_grpc(Connection *from) {
  int is_answered = 0;
  unsigned char *frame = from->in, *end = from->in + from->received, increment[4];
  for (size_t length; end - frame >= FRAME_HEAD; frame += FRAME_HEAD + length) {
    length = frame[0] << 16 | frame[1] << 8 | frame[2];
    int type = frame[3], flags = frame[4];
    if ((size_t)(end - frame) < FRAME_HEAD + length) break;
    /* etcd may reset a stream that it has answered, with the code NO_ERROR (RFC 9113, 8.1). */
    if (type == GOAWAY || (type == RST_STREAM && frame[FRAME_HEAD + 3] != 0)) fail("gRPC", "the server has ended a call or the connection");
    if (type == SETTINGS && !(flags & ACK)) send_frame(from, SETTINGS, ACK, "", 0);
    if (type == PING && !(flags & ACK)) send_frame(from, PING, ACK, frame + FRAME_HEAD, 8);
    if (type == DATA) {
      from->has_message |= length > 0;
      from->unacknowledged += length;
    }
    if ((type == DATA || type == HEADERS) && (flags & END_STREAM)) {
      if (!from->has_message) fail("gRPC", "a call has failed");
      is_answered = 1;
      from->stream += 2;
    }
  }
  if (from->unacknowledged > 16000) {
    put_number(increment, from->unacknowledged, 4);
    send_frame(from, WINDOW_UPDATE, 0, increment, 4);
    from->unacknowledged = 0;
  }
  from->received = end - frame;
  memmove(from->in, frame, from->received);
  return is_answered;
}

static int is_answered_by_dqlite(Connection *from) {
  uint32_t words;
  memcpy(&words, from->in, sizeof words);
  if (from->received < WORD || from->received < (1 + le32toh(words)) * WORD) return 0;
  if (from->in[4] == FAILURE) fail("refused", (char *)from->in + 2 * WORD);
  from->received = 0;
  return 1;
}

/* Reads once, and returns whether the response is complete. */
static int receive(Connection *from) {
  ssize_t length = read(from->fd, from->in + from->received, sizeof from->in - 1 - from->received);
  if (length <= 0) fail("read", "the connection has ended");
  from->received += length;
  return protocol == HTTP ? is_answered_by_http(from) : protocol == GRPC ? is_answered_by_grpc(from) : is_answered_by_dqlite(from);
}

static Connection *open_connection(int poll) {
  Connection *to = calloc(1, sizeof *to);
  struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
  to->fd = socket(AF_INET, SOCK_STREAM, 0);
  to->stream = 1;
  setsockopt(to->fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
  if (connect(to->fd, (struct sockaddr *)&address, sizeof address) != 0) fail("connect", strerror(errno));
  if (protocol == GRPC) {
    send_all(to, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 24);
    send_frame(to, SETTINGS, 0, "", 0);
  }
  if (protocol == DQLITE) {
    send_all(to, &(uint64_t){htole64(1)}, WORD); /* the protocol's version */
    send_dqlite(to, OPEN, 0, "bench", 2);
    while (!receive(to)) continue;
    send_dqlite(to, PREPARE, 1, path, 0);
    while (!receive(to)) continue;
  }
  epoll_ctl(poll, EPOLL_CTL_ADD, to->fd, &(struct epoll_event){.events = EPOLLIN, .data.ptr = to});
  return to;
}

static int by_size(const void *a, const void *b) { return (*(float *)a > *(float *)b) - (*(float *)a < *(float *)b); }

/* The requests in the order in which they fall due. Those from `sent` up to `planned` wait for their time, or for a connection. */
static double *due_ms, end_ms;
static size_t planned, sent, count_max;

static void plan_request(double at_ms) {
  if (at_ms < end_ms && planned < count_max) due_ms[planned++] = at_ms;
}

static void set_alarm(int timer, double at_ms) {
  long long at_ns = at_ms * 1e6;
  timerfd_settime(timer, TFD_TIMER_ABSTIME, &(struct itimerspec){.it_value = {at_ns / 1000000000, at_ns % 1000000000}}, NULL);
}

int main(int count_of_words, char **words) {
  if (count_of_words < 9) fail("usage", "see the head of light-client.c");
  port = atoi(words[1]);
  size_t clients = atoi(words[2]), answered = 0, free_count = 0;
  double rate = atof(words[3]);
  count_max = atoi(words[5]);
  protocol = strcmp(words[6], "grpc") == 0 ? GRPC : strcmp(words[6], "dqlite") == 0 ? DQLITE : HTTP;
  method = words[7], path = words[8], body = count_of_words > 9 ? words[9] : "";
  /* Each run uses different numbers. */
  next_number = now_ms() * 1e3;

  /* dqlite refuses a second writer as busy. Writers that take turns on one connection lose no time to retries. */
  size_t connections = protocol == DQLITE && strcmp(method, "Exec") == 0 ? 1 : clients;
  int poll = epoll_create1(0), timer = timerfd_create(CLOCK_MONOTONIC, 0);
  epoll_ctl(poll, EPOLL_CTL_ADD, timer, &(struct epoll_event){.events = EPOLLIN | EPOLLET});
  Connection **free_ones = malloc(connections * sizeof *free_ones);
  while (free_count < connections) free_ones[free_count++] = open_connection(poll);
  float *took_ms = malloc(count_max * sizeof *took_ms);
  due_ms = malloc(count_max * sizeof *due_ms);

  double start_ms = now_ms();
  end_ms = start_ms + atof(words[4]) * 1e3;
  srand48(next_number);
  if (rate > 0)
    for (double at_ms = start_ms; at_ms < end_ms; at_ms -= log(1 - drand48()) * 1e3 / rate) plan_request(at_ms);
  else
    for (size_t nth = 0; nth < clients; nth++) plan_request(start_ms);

  while (answered < planned) {
    while (sent < planned && free_count > 0 && due_ms[sent] <= now_ms()) send_request(free_ones[--free_count], due_ms[sent++]);
    if (sent < planned && free_count > 0) set_alarm(timer, due_ms[sent]);
    struct epoll_event events[256];
    int ready = epoll_wait(poll, events, 256, 30000);
    if (ready <= 0) fail("wait", "no response for 30 s");
    for (int nth = 0; nth < ready; nth++) {
      Connection *from = events[nth].data.ptr;
      if (from == NULL || !receive(from)) continue;
      double at_ms = now_ms();
      took_ms[answered++] = at_ms - from->due_ms;
      free_ones[free_count++] = from;
      if (rate == 0) plan_request(at_ms);
    }
  }
  double seconds = (now_ms() - start_ms) / 1e3;
  qsort(took_ms, answered, sizeof *took_ms, by_size);
  printf("{\"count\":%zu,\"perSecond\":%.1f,\"p50Ms\":%.3f,\"p99Ms\":%.3f}\n", answered, answered / seconds, took_ms[answered / 2],
         took_ms[answered * 99 / 100]);
}
