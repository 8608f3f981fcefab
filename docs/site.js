// The search takes a leading dash for "without", so it would never find a flag such as --fresh.
const sendToWorker = Worker.prototype.postMessage;
Worker.prototype.postMessage = function (message, ...rest) {
  if (typeof message?.data === "string") {
    message = { ...message, data: message.data.replace(/(^|\s)--/g, "$1") };
  }
  sendToWorker.call(this, message, ...rest);
};
