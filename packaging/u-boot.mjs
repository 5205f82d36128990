/**
 * Returns a copy of a U-Boot binary that reads no input. Otherwise any byte on the serial pins, as from a GPS receiver, would stop U-Boot at
 * its prompt. This changes the built-in environment, because U-Boot finds a file uboot.env only on an SD card.
 * @param {Buffer} binary
 */
export function withoutInput(binary) {
  // The environment is a list of strings that ends with an empty one.
  const environment = /stdin=serial,usbkbd(\0.*?\0\0)/s;
  const text = binary.toString("latin1");
  if (!environment.test(text)) throw new Error("This U-Boot has an unknown environment.");
  const changed = text.replace(environment, (before, rest) =>
    `stdin=nulldev${rest}`.padEnd(before.length, "\0"),
  );
  return Buffer.from(changed, "latin1");
}
