// An application that tells what it has received: by HTTP/1.1 on port 8080, and with a key and certificate in its
// arguments also by TLS on port 8443. On port 9000 it is the gRPC service of echo.proto.

const fs = require("node:fs");
const http = require("node:http");
const http2 = require("node:http2");
const https = require("node:https");

const tries = new Map();

/** Counts a request for a path that ends in /drop/N, and says whether it is one of the first N for that path. */
function shouldDrop(request) {
  const limit = /\/drop\/(\d+)$/.exec(request.url)?.[1];
  if (!limit) {
    return false;
  }
  tries.set(request.url, (tries.get(request.url) ?? 0) + 1);
  return tries.get(request.url) <= Number(limit);
}

/** Returns the body of a POST. Answers anything else with the service, the request's target and its headers. */
function echo(request, response) {
  if (shouldDrop(request)) {
    request.socket.destroy();
    return;
  }
  response.setHeader("X-Powered-By", "echo");
  if (request.method === "POST") {
    const chunks = [];
    request.on("data", (chunk) => chunks.push(chunk));
    request.on("end", () => response.end(Buffer.concat(chunks)));
    return;
  }
  const headers = Object.entries(request.headers).map(([name, value]) => `<${name}: ${value}>`);
  response.end(`${process.env.NETD_SERVICE} got ${request.url}\n${headers.join("\n")}\n`);
}

http.createServer(echo).listen(8080);

const [key, cert] = process.argv.slice(2).map((path) => fs.readFileSync(path));
if (key) {
  https.createServer({ key, cert }, echo).listen(8443);
}

// Requests and responses have one type, so each message goes back as it came.
const grpc = http2.createServer();
grpc.on("stream", (stream) => {
  stream.respond({ ":status": 200, "content-type": "application/grpc" }, { waitForTrailers: true });
  stream.on("wantTrailers", () => stream.sendTrailers({ "grpc-status": "0" }));
  stream.pipe(stream);
});
grpc.listen(9000);
