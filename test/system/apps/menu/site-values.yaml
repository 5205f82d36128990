values:
  currency: EUR
rules:
  - for: { site: "0421" }
    set: { currency: SEK }
