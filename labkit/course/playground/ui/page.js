// The playground's standalone page. Frames arrive as server-sent events, and each click is a POST request.
const GIVE_UP_MS = 15000;
const withToken = (path) => path + location.search;

async function act(verb, argument) {
  const options = { method: "POST", body: JSON.stringify({ verb, argument }) };
  const response = await fetch(withToken("/act"), options).catch(() => null);
  return response ? response.text() : "The playground is not responding.";
}

const picture = labkitPicture.mount(document.querySelector("main"), {
  act,
  fill: true,
  lessonHref: (lesson) => withToken(`/lessons/${encodeURIComponent(lesson)}`),
});

// The browser reconnects automatically, and sends the last frame's number as Last-Event-ID.
const events = new EventSource(withToken("/events"));
let givingUp = null;

function end(words) {
  clearTimeout(givingUp);
  events.close();
  picture.status("ended", words);
}

events.onmessage = (event) => picture.add(event.data);
events.addEventListener("ended", (event) => end(JSON.parse(event.data)));
events.onopen = () => {
  clearTimeout(givingUp);
  givingUp = null;
  picture.status("live");
};
events.onerror = () => {
  const gone = "This playground has ended. The command labkit playground starts a new one.";
  if (events.readyState === EventSource.CLOSED) return end(gone); // another program has the port now
  picture.status("lost");
  givingUp ??= setTimeout(() => picture.status("ended", gone), GIVE_UP_MS);
};
