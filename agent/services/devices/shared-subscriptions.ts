import type { Scope, Task } from "../../platform/async/scope.ts";
import { pauseAtMost } from "../../platform/clock.ts";
import type { News } from "./boxes.ts";
import { Group, type Join } from "./group.ts";
import type { Outlet } from "./outlet.ts";
import { MqttError, withDetails } from "./protocol.ts";
import type { SessionContext } from "./session.ts";
import type { Subscriber, SubscriberContext } from "./subscriber.ts";

/** Each member announces itself this often. The coordinator forgets a member after `SILENT_MS` without that. */
const ANNOUNCE_MS = 2_000;
const SILENT_MS = 10_000;
/** A SUBACK waits this long for the coordinator, so that the subscription gets all that is published afterwards. */
const JOIN_MS = 5_000;
/** A member that takes longer to acknowledge a message is disconnected, so that another one gets it. */
const ACKNOWLEDGE_MS = 300_000;
/** The most unacknowledged messages of one member. It is small, so that a slow member does not sit on work that others could do. */
const WINDOW_MAX = 10;
const IDLE_MS = 3_600_000;

export interface Applicant extends Omit<Join, "kind" | "member" | "holding"> {
  readonly subscriber: Subscriber;
  readonly outlet: Outlet;
}

/** A client's place in a shared subscription. */
export interface Membership {
  /** Resolves once the coordinator has confirmed the member, or has taken too long. */
  readonly joined: Promise<void>;
  leave(hasUnsubscribed: boolean): void;
}

interface Member extends Applicant {
  /** The ids of the unacknowledged messages, each with its time of arrival. */
  readonly holding: Map<number, number>;
  readonly joining: AbortController;
}

interface SharedOptions extends SessionContext, SubscriberContext {
  readonly scope: Scope;
  readonly nodeId: string;
}

/**
 * Shared subscriptions (MQTT 5, 4.8.2), whose members may be on any box. The oldest broker is the coordinator, and runs a `Group` for each.
 * A member sends it `join`, gets `work`, and answers with `done`. Datagrams may be lost, and the coordinator may change. So each member
 * repeats its `join`, with the messages that it holds, and the coordinator corrects its picture from that.
 */
export class SharedSubscriptions {
  readonly #options: SharedOptions;
  /** The members on this box. */
  readonly #members = new Map<string, Member>();
  /** Empty unless this box is the coordinator. The first map is by the group's name, and the second by member. */
  readonly #groups = new Map<string, Group>();
  readonly #groupOf = new Map<string, Group>();
  readonly #task: Task;
  #count = 0;

  constructor(options: SharedOptions) {
    this.#options = options;
    this.#task = options.scope.every(IDLE_MS, () => this.#review());
  }

  join(applicant: Applicant): Membership {
    const { boxes, clock } = this.#options;
    const member = `${boxes.ids[0]} ${++this.#count}`;
    const joining = new AbortController();
    const own = { ...applicant, window: Math.min(applicant.window, WINDOW_MAX), holding: new Map(), joining };
    if (this.#members.size === 0) this.#task.wake();
    else this.#announce(member, own);
    this.#members.set(member, own);
    return {
      joined: pauseAtMost(clock, JOIN_MS, joining.signal),
      leave: (hasUnsubscribed) => {
        joining.abort();
        this.#members.delete(member);
        boxes.send(boxes.oldest, { kind: "leave", member, hasUnsubscribed });
      },
    };
  }

  /** Call this when a broker has come or gone. */
  onBoxesChanged(): void {
    this.#task.wake();
  }

  /** See `Subscriber.save`. */
  save(): void {
    for (const group of this.#groups.values()) group.save();
  }

  /** Saves and closes the groups that this box coordinates. */
  close(): void {
    for (const group of this.#groups.values()) group.close();
  }

  onNews(from: string, news: Extract<News, { member: string }>): void {
    const { member } = news;
    if (news.kind === "join") this.#admit(from, news);
    else if (news.kind === "joined") this.#members.get(member)?.joining.abort();
    else if (news.kind === "work") this.#deliver(news);
    else if (news.kind === "done") this.#groupOf.get(member)?.onDone(member, news.id);
    else {
      this.#groupOf.get(member)?.leave(member, news.hasUnsubscribed ? "unsubscribed" : "disconnected");
      this.#groupOf.delete(member);
    }
  }

  /** Resolves with the delay until the next run. */
  #review(): number {
    const { boxes, nodeId: own, clock } = this.#options;
    const nowMs = clock.nowMs();
    for (const [member, each] of this.#members) {
      const [oldestMs = nowMs] = each.holding.values();
      if (nowMs - oldestMs < ACKNOWLEDGE_MS) this.#announce(member, each);
      else
        each.outlet.close(new MqttError("quotaExceeded", "A shared message was not acknowledged in time."));
    }
    if (boxes.oldest !== own) this.close();
    this.#groupOf.clear();
    for (const group of this.#groups.values()) {
      group.prune(
        ({ nodeId, heardMs }) => nowMs - heardMs > SILENT_MS || !(nodeId === own || boxes.others.has(nodeId)),
      );
      for (const member of group.members) this.#groupOf.set(member, group);
    }
    return this.#members.size + this.#groups.size > 0 ? ANNOUNCE_MS : IDLE_MS;
  }

  #announce(member: string, { holding, ...rest }: Member): void {
    const { boxes } = this.#options;
    boxes.send(boxes.oldest, { ...rest, kind: "join", member, holding: [...holding.keys()] });
  }

  #admit(from: string, join: Join): void {
    const { boxes, nodeId, scope } = this.#options;
    // The two boxes disagree about the coordinator, which lasts only a moment.
    if (boxes.oldest !== nodeId) return;
    const name = `MQTT subscription ${JSON.stringify(join.filter)}${join.namespace ? ` of ${join.namespace}` : ""}`;
    let group = this.#groups.get(name);
    if (group === undefined) {
      if (this.#groups.size === 0) this.#task.wake();
      const own = scope.child();
      own.defer(() => this.#groups.delete(name));
      group = new Group(this.#options, own, name, join);
      this.#groups.set(name, group);
    }
    this.#groupOf.set(join.member, group);
    group.join(from, join);
  }

  #deliver(work: Extract<News, { kind: "work" }>): void {
    const { boxes, clock, scope } = this.#options;
    const { member, id } = work;
    const message = withDetails(work);
    const own = this.#members.get(member);
    // A new coordinator may send a message that the member still has from the previous one.
    if (own === undefined || own.holding.has(id)) return;
    if (message.qos > 0) own.holding.set(id, clock.nowMs());
    const onDone = (): void => {
      if (own.holding.delete(id)) boxes.send(boxes.oldest, { kind: "done", member, id });
    };
    scope.spawn(own.subscriber.sendShared(message, own.filter, onDone));
  }
}
