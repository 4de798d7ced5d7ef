// The playground's standalone page. Frames arrive as server-sent events, and each click is a POST request.
const GIVE_UP_MS = 15000;
// The page's query string holds the access token, which every request needs.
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
let giveUpTimer = null;

function end(message) {
  clearTimeout(giveUpTimer);
  events.close();
  picture.status("ended", message);
}

events.onmessage = (event) => picture.add(event.data);
events.addEventListener("ended", (event) => end(JSON.parse(event.data)));
events.onopen = () => {
  clearTimeout(giveUpTimer);
  giveUpTimer = null;
  picture.status("live");
};
events.onerror = () => {
  const endedMessage = "This playground has ended. The command labkit playground starts a new one.";
  // The browser stops reconnecting after an invalid response, which means that another program has the port now.
  if (events.readyState === EventSource.CLOSED) return end(endedMessage);
  picture.status("lost");
  giveUpTimer ??= setTimeout(() => picture.status("ended", endedMessage), GIVE_UP_MS);
};
