# The Sidekiq application of workers.py. As a program, it is the producer. See workers_libraries.py for its environment.
require "sidekiq"

PAUSE_SECONDS = Float(ENV.fetch("PAUSE_SECONDS"))

Sidekiq.redis = {url: ENV.fetch("SERVER_URL"), namespace: ENV["HASH_TAG"]}.compact

def record(number)
  File.write(ENV.fetch("RECORD"), "#{number}\n", mode: "a")
end

class Job
  include Sidekiq::Worker

  def perform(number)
    sleep PAUSE_SECONDS
    record(number)
  end
end

def produce
  0.step do |number|
    begin
      Job.perform_async(number)
    rescue => error
      warn "job #{number} was not acknowledged: #{error.inspect}"
    else
      record(number)
    end
    sleep PAUSE_SECONDS
  end
end

produce if $PROGRAM_NAME == __FILE__
