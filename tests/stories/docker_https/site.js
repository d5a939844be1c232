// A site as people write them for Node.js: slow to start, with a WebSocket, and the first process of its container.
// With ON_SIGTERM=close it stops listening at SIGTERM and waits for its clients. Otherwise it has no handler.

const crypto = require("node:crypto");
const http = require("node:http");

// RFC 6455 1.3
const WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

const server = http.createServer((request, response) => {
  request.resume();
  request.on("end", () => setTimeout(() => response.end(process.env.VERSION), 100));
});

server.on("upgrade", (request, socket) => {
  const key = request.headers["sec-websocket-key"];
  const accept = crypto.createHash("sha1").update(key + WEBSOCKET_GUID).digest("base64");
  socket.write("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n");
  socket.write(`Sec-WebSocket-Accept: ${accept}\r\n\r\n`);
  socket.on("error", () => {});
  socket.on("end", () => socket.end());
  socket.resume();
});

if (process.env.ON_SIGTERM === "close") {
  process.on("SIGTERM", () => server.close(() => process.exit(0)));
}
setTimeout(() => server.listen(8080), 1000);
