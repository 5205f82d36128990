// A fridge sensor: an ordinary MQTT client. In a real shop it would know only the site address, and log in with a token.
import mqtt from "mqtt";

const servers = process.argv
  .slice(2)
  .map((address) => ({ host: address.split(":")[0], port: Number(address.split(":")[1]) }));
const client = mqtt.connect({ servers, clientId: "fridge-1", clean: false }).on("error", () => undefined);

let seconds = 0;
setInterval(() => {
  // The door is left open once a minute.
  const celsius = 3 + (seconds++ % 60) / 10;
  client.publish("fridge/1/celsius", celsius.toFixed(1), { qos: 1, retain: true });
  if (celsius === 8) client.publish("fridge/1/alarm", JSON.stringify({ celsius }), { qos: 1 });
}, 1_000);
