/** The part of the WebAssembly JavaScript interface used here; neither `esnext` nor `@types/node` declares it. */
declare namespace WebAssembly {
  class Memory {
    readonly buffer: ArrayBuffer;
    /** Grows by `pages` of 64 KiB each. Throws if the memory cannot grow. */
    grow(pages: number): number;
  }
  class Module {}
  class Instance {
    constructor(module: Module, imports?: Record<string, Record<string, unknown>>);
    readonly exports: Readonly<Record<string, unknown>>;
  }
}
