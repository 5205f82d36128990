import {
  type Command,
  EXIT_CODE,
  type Output,
  type ParsedArguments,
  printResult,
} from "../../cli/command.ts";
import { exclusively } from "../../server/fleet/fleet-file.ts";

/** Returns the `run` of a command that parses its arguments into a request, acts on that, and prints the output. */
export function handler<Request>(
  parse: (args: ParsedArguments) => Request,
  act: (request: Request) => Promise<Output>,
): Command["run"] {
  return async (args) => printOutput(args, await act(parse(args)));
}

/** Like `handler`, for a command that changes the fleet's directory. It holds the directory's lock while it acts. */
export function exclusiveHandler<Request>(
  parse: (args: ParsedArguments) => Request,
  act: (request: Request) => Promise<Output>,
): Command["run"] {
  return handler(parse, (request) => exclusively(() => act(request)));
}

/** Returns the exit code. */
export function printOutput(args: ParsedArguments, { result, text, exitCode }: Output): number {
  printResult(args, result, text);
  return exitCode ?? EXIT_CODE.done;
}
