// A Socket.IO server, a graphql-ws server and a paged API. Usage: node servers.cjs PORT GRAPHQL_PORT
// Each one serves the records from 1 to the number in the file `limit`.
const { randomUUID } = require("node:crypto");
const { readFileSync } = require("node:fs");
const { createServer } = require("node:http");
const { setTimeout: sleep } = require("node:timers/promises");
const express = require("express");
const { buildSchema } = require("graphql");
const { useServer } = require("graphql-ws/use/ws");
const { Server } = require("socket.io");
const { WebSocketServer } = require("ws");

const [port, graphqlPort] = process.argv.slice(2).map(Number);
const limit = () => Number(readFileSync("limit", "utf8"));
const [tickets, sessions] = [new Set(), new Set()];

async function* recordsAfter(seq, count = Infinity) {
  for (const last = seq + count; seq < last; await sleep(20)) {
    if (seq < limit()) yield { seq: ++seq };
  }
}

const app = express();
app.post("/ticket", (request, response) => {
  const ticket = `${randomUUID()}"&+/`;
  tickets.add(ticket);
  response.json({ data: { ticket } });
});
app.post("/login", (request, response) => {
  const session = randomUUID();
  sessions.add(`sid=${session}`);
  response.cookie("sid", session, { httpOnly: true }).sendStatus(204);
});
app.get("/pages", (request, response) => {
  if (!sessions.has(request.headers.cookie)) return response.sendStatus(401);
  const [after, available] = [Number(request.query.after ?? 0), limit()];
  const last = Math.max(after, Math.min(after + 30, available));
  if (last < available) response.links({ next: `/pages?after=${last}` });
  response.json(Array.from({ length: last - after }, (_, index) => ({ seq: after + index + 1 })));
});

const http = createServer(app);
const io = new Server(http, { pingInterval: 500, pingTimeout: 5000 });
// A ticket is valid for one connection.
io.use((socket, next) => next(tickets.delete(socket.handshake.auth.ticket) ? undefined : new Error("invalid ticket")));
io.on("connection", (socket) => {
  socket.on("subscribe", async (after) => {
    for await (const record of recordsAfter(after)) {
      if (!socket.connected) return;
      socket.emit("trade", record);
    }
  });
});

// Each subscription ends after 70 records, and leaves its connection open.
const schema = buildSchema("type Query { a: Int } type Trade { seq: Int } type Subscription { trade(after: Int): Trade }");
async function* trade({ after }) {
  for await (const record of recordsAfter(after, 70)) yield { trade: record };
}
const sockets = new WebSocketServer({ host: "127.0.0.1", port: graphqlPort }, () => {
  http.listen(port, "127.0.0.1", () => console.log("listening"));
});
useServer({ schema, roots: { subscription: { trade } } }, sockets);
