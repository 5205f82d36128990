/** Returns an amount with its noun, such as `1 row` or `2 rows`. */
export function count(amount: number | bigint, noun: string): string {
  return `${amount} ${noun}${Number(amount) === 1 ? "" : "s"}`;
}
