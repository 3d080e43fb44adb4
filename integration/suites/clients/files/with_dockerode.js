// Uses dockerode to pipe input through a container, then reads its logs and events.

const { PassThrough } = require("node:stream");
const { finished } = require("node:stream/promises");
const Docker = require("dockerode");

const docker = new Docker();

// Reads a stream of frames to its end, and returns the text of each output.
async function split(stream) {
  const [stdout, stderr] = [new PassThrough(), new PassThrough()];
  docker.modem.demuxStream(stream, stdout, stderr);
  await finished(stream, { writable: false });
  return { stdout: `${stdout.read()}`, stderr: `${stderr.read()}` };
}

async function main() {
  const filters = { label: ["client=dockerode"], event: ["create", "start", "die", "destroy"] };
  const events = await docker.getEvents({ since: 1, filters });
  const container = await docker.createContainer({
    name: "upper",
    Image: "busybox",
    Cmd: ["sh", "-c", "tr a-z A-Z; echo done >&2; exit 3"],
    Labels: { client: "dockerode" },
    AttachStdin: true,
    OpenStdin: true,
    StdinOnce: true,
  });
  const stream = await container.attach({ hijack: true, stream: true, stdin: true, stdout: true, stderr: true });
  const output = split(stream);
  await container.start();
  const [listed] = await docker.listContainers({ filters: { label: filters.label } });
  console.log("list:", listed.Names, listed.Image, listed.State);
  stream.end("hello\n");
  console.log("attach:", await output);
  console.log("wait:", (await container.wait()).StatusCode);
  console.log("logs:", await split(await container.logs({ follow: true, stdout: true, stderr: true })));
  await container.remove();
  await container.inspect().catch((error) => console.log("inspect:", error.statusCode, error.json.message));

  let text = "";
  for await (const chunk of events) {
    text += chunk;
    if (text.includes('"destroy"') && text.endsWith("\n")) break;
  }
  for (const { Type, Action, Actor } of text.trim().split("\n").map((line) => JSON.parse(line))) {
    console.log("event:", Type, Action, Actor.Attributes.name, Actor.Attributes.exitCode ?? "-");
  }
}

main();
