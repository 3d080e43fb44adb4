// One stack: its conditions, services, releases and quota.

import { plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { may } from "../lib/rights.js";
import { url } from "../lib/router.js";
import { Card, Empty, Heading, Pending } from "../parts/basics.js";
import { Conditions } from "../parts/conditions.js";
import { Quotas } from "../parts/quotas.js";
import { progressTable, releaseTable } from "../parts/releases.js";
import { removeStack } from "../parts/stack-plan.js";
import { badge } from "../parts/status.js";
import { serviceTable } from "../parts/tables.js";
import { stackStatus, useStacks } from "./stacks.js";

/** @param {{name: string}} props */
export default function Stack({ name }) {
  const { stacks, error } = useStacks();
  const stack = stacks?.find((stack) => stack.name === name);
  const release = stack?.history?.releases.at(-1);
  const detail = stack && `${plural(stack.services.length, "service")}${release ? ` · release ${release.number}` : ""}`;
  return html`<${Heading} title=${name} badge=${stack && badge(stackStatus(stack))} detail=${detail}>
      ${
        stack &&
        may("developer", name) &&
        html`<a class="button" href=${url("/deploy", { stack: name })}>Deploy again</a>${removeStack(name)}`
      }
    <//>
    ${!stacks && html`<${Pending} error=${error} />`}
    ${stacks && !stack && html`<div class="card"><${Empty} command="shoal stack ls">There is no such stack.<//></div>`}
    ${stack && html`<${Details} ...${stack} />`}`;
}

/** @param {import("./stacks.js").Stack} props */
function Details({ name, services, history, conditions }) {
  const progress = history && progressTable(history);
  const driver = history?.driver && html`<small>Carried out by ${history.driver}</small>`;
  return html`<${Conditions} conditions=${conditions} />
    ${progress && html`<${Card} title="Progress of release ${history.releases.at(-1)?.number}" tools=${driver}>${progress}<//>`}
    <${Card} title="Services">
      ${services.length ? serviceTable(services, true) : html`<${Empty}>The stack has no services.<//>`}
    <//>
    ${history && html`<${Card} title="Releases">${releaseTable(history, true)}<//>`}
    <${Quotas} stack=${name} />`;
}
