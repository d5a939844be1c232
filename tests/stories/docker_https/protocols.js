// Serves HTTP/1.1 on port 8080, only HTTP/2 without TLS on 8081, and only TLS on 8082.
// A request for `.../status/N` gets that status, and one for `.../sleep/N` takes N milliseconds.

const { readFileSync } = require("node:fs");

function respond(request, response) {
  const [, verb, number] = request.url.match(/\/(status|sleep)\/(\d+)/) ?? [];
  response.statusCode = verb === "status" ? Number(number) : 200;
  response.setHeader("Set-Cookie", "session=private-of-the-server");
  setTimeout(() => response.end("hello"), verb === "sleep" ? Number(number) : 0);
}

const pem = readFileSync(process.argv[2]);
require("node:http").createServer(respond).listen(8080);
require("node:http2").createServer(respond).listen(8081);
require("node:https").createServer({ cert: pem, key: pem }, respond).listen(8082);
