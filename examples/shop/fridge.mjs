// A fridge sensor: an ordinary MQTT client. In a real shop it would know only the site address, and log in with a token.
import mqtt from "mqtt";

const servers = process.argv
  .slice(2)
  .map((address) => ({ host: address.split(":")[0], port: Number(address.split(":")[1]) }));
// The broker publishes the will if the fridge vanishes. If its box vanishes too, that happens after the keep-alive of five seconds.
const will = { topic: "fridge/1/state", payload: "offline", qos: 1, retain: true };
const client = mqtt.connect({ servers, clientId: "fridge-1", clean: false, keepalive: 5, will });
client
  .on("error", () => undefined)
  .on("connect", () => client.publish(will.topic, "online", { qos: 1, retain: true }));

let seconds = 0;
setInterval(() => {
  // The door is left open once a minute.
  const celsius = 3 + (seconds++ % 60) / 10;
  client.publish("fridge/1/celsius", celsius.toFixed(1), { qos: 1, retain: true });
  if (celsius === 8) client.publish("fridge/1/alarm", JSON.stringify({ celsius }), { qos: 1 });
}, 1_000);
