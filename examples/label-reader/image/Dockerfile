# The model and its runtime are WebAssembly and data, so they are installed once for all architectures.
FROM --platform=$BUILDPLATFORM node:26-slim AS packages
WORKDIR /app
COPY package.json package-lock.json ./
RUN npm ci --ignore-scripts

FROM node:26-slim
COPY --from=packages /app /app
# This comes last, so that a change of the program is a layer of a few kilobytes.
COPY read.mjs /app/
CMD ["node", "/app/read.mjs"]
