// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ownable} from "@openzeppelin/contracts/access/Ownable.sol";
import {Court} from "../Court.sol";
import {Config} from "../libraries/Config.sol";
import {Job} from "../libraries/JobStates.sol";
import {Terms} from "../libraries/JobTerms.sol";
import {LeaseId} from "../libraries/RoundRecords.sol";
import {Market} from "../Market.sol";
import {Reservations} from "../Reservations.sol";
import {VerifierRegistry} from "../VerifierRegistry.sol";
import {Fixture} from "./Fixture.sol";

contract CourtTest is Fixture {
    LeaseId private _accused;

    function setUp() public override {
        super.setUp();
        _accused = claim(WORKER, 0);
    }

    function test_ASlashTakesHalfRewardsTheSignersAndBans() public {
        Court.Report memory report = makeReport(verifier, _accused);
        bytes32 caseId = court.reportDigest(report);
        bytes memory data = encodeSlash(_accused);
        claim(WORKER, 1); // Half of two slots is one whole stake.
        vm.expectEmit();
        emit Court.StakeSlashed(jobId, caseId, WORKER, report, only(judge), STAKE);
        sendSlash(data);
        assertStake(WORKER, BONDED - STAKE, 0);
        assertEq(balanceOf(verifier), 10_001, "the reporter's share");
        assertEq(balanceOf(judge), 10_001, "the countersigner's share");
        assertEq(vault.burnt(), STAKE - 20_002, "burnt");
        assertEq(vault.escrow(), BUDGET, "escrow");
        assertTrue(getSlot(0).vacant && getSlot(1).vacant, "all its slots are vacant");
        vm.expectPartialRevert(Reservations.WorkerIsBanned.selector);
        claim(WORKER, 0);
    }

    function test_ASlashedLeaseNamesTheBlockOfItsSlash() public {
        LeaseId memory other = claim(WORKER, 1);
        vm.roll(70);
        slash(_accused);
        vm.roll(90);
        assertEq(market.getLease(jobId, _accused).slashedBlock, 70, "block");
        assertEq(market.getLease(jobId, other).slashedBlock, 0, "a lease that only the ban has ended");
    }

    function test_AnAccountIsSlashedOnceInAJob() public {
        LeaseId memory other = claim(WORKER, 1);
        slash(_accused);
        expectRefusedSlash(encodeSlash(_accused), Reservations.AlreadySlashed.selector);
        expectRefusedSlash(encodeSlash(other), Reservations.AlreadySlashed.selector);
    }

    function test_OnlyTheJobsVerifierReports() public {
        bytes memory data = encodeSlash(makeReport(judge, _accused), only(verifier));
        expectRefusedSlash(data, Reservations.NotVerifierOfJob.selector);
    }

    function test_ARemovedVerifierNeitherReportsNorCountersigns() public {
        remove(judge);
        expectRefusedSlash(encodeSlash(_accused), VerifierRegistry.NotAdmitted.selector);
        judge = admit(makeSigner(300));
        remove(verifier);
        expectRefusedSlash(encodeSlash(_accused), VerifierRegistry.NotAdmitted.selector);
    }

    function test_AReportNamesTheKeyOfTheLease() public {
        Court.Report memory report = makeReport(verifier, _accused);
        report.key = RIVAL;
        expectRefusedSlash(encodeSlash(report, only(judge)), Reservations.WrongKey.selector);
    }

    function test_SlashesEndWithTheSlashablePeriod() public {
        wait(MIN_HOLD);
        leaveSlot(WORKER, _accused);
        wait(SLASHABLE);
        expectRefusedSlash(encodeSlash(_accused), Reservations.NoLongerSlashable.selector);
    }

    function test_TheDeploymentSetsTheNumberOfCountersigners() public {
        Config memory config = defaultConfig();
        config.countersignatures = 2;
        deployAndJoin(config);
        jobId = post(defaultTerms());
        Court.Report memory report = makeReport(verifier, claim(WORKER, 0));
        expectRefusedSlash(encodeSlash(report, only(judge)), Court.WrongCountersignerCount.selector);
        address[] memory others = new address[](2);
        others[0] = others[1] = judge;
        expectRefusedSlash(encodeSlash(report, others), Court.DuplicateSigner.selector);
        others[1] = admit(makeSigner(300));
        sendSlash(encodeSlash(report, others));
        assertEq(balanceOf(verifier), 3333, "the reporter's share");
        for (uint256 i = 0; i < 2; ++i) assertEq(balanceOf(others[i]), 3333, "a countersigner's share");

        report = makeReport(verifier, claim(RIVAL, 0));
        (others[0], others[1]) = (others[1], others[0]);
        sendSlash(encodeSlash(report, others));
    }

    function test_OnlyTheCourtSlashes() public {
        vm.expectPartialRevert(Market.NotCourt.selector);
        market.slashStake(jobId, _accused, WORKER, verifier);
    }

    function testFuzz_SlashingAFriendNeverPays(uint96 extraStake) public {
        Terms memory terms = defaultTerms();
        terms.stake = MIN_STAKE + (extraStake % STAKE);
        jobId = post(terms);
        slash(claim(RIVAL, 0));
        uint256 lost = BONDED - getAccount(RIVAL).stake;
        assertEq(lost, terms.stake / 2, "slashed");
        assertEq(balanceOf(verifier) + balanceOf(judge) + vault.burnt(), lost, "all parts");
        assertTrue(5 * vault.burnt() >= 4 * lost, "the friends lose four fifths");
    }
}

contract RegistryTest is Fixture {
    function test_OnlyTheOwnerAdmitsAndRemoves() public {
        vm.expectPartialRevert(Ownable.OwnableUnauthorizedAccount.selector);
        registry.admit(STRANGER);
        vm.expectPartialRevert(Ownable.OwnableUnauthorizedAccount.selector);
        registry.remove(verifier);
        vm.expectPartialRevert(VerifierRegistry.OwnerIsRequired.selector);
        vm.prank(OWNER);
        registry.renounceOwnership();
    }

    function test_AdmissionAndRemovalHappenOnce() public {
        vm.expectPartialRevert(VerifierRegistry.AlreadyAdmitted.selector);
        admit(verifier);
        remove(verifier);
        assertEq(registry.listVerifiers().length, 1, "verifiers");
        vm.expectPartialRevert(VerifierRegistry.NotAdmitted.selector);
        remove(verifier);
        vm.expectPartialRevert(VerifierRegistry.WasRemoved.selector);
        admit(verifier);
    }

    function test_RemovingTheVerifierEndsTheJobAndReturnsAll() public {
        LeaseId memory id = claim(WORKER, 0);
        remove(judge);
        wait(10);
        assertTrue(!getJob().lacksVerifier, "the removal of a judge ends nothing");
        remove(verifier);
        vm.expectPartialRevert(Market.JobIsClosed.selector);
        claim(RIVAL, 1);
        wait(10);
        market.refundJob(jobId);
        Job memory job = getJob();
        assertTrue(job.lacksVerifier && job.closesAt == START + 10 && job.endsAt == START + 10, "ended by the removal");
        assertEq(market.getLease(jobId, id).endsAt, START + 10, "the end of the lease");
        assertEq(balanceOf(SUBMITTER), job.budget, "refund");
        assertStake(WORKER, BONDED, 0);
    }

    function test_ARemovalDoesNotChangeAJobThatHasEnded() public {
        closeRound(lastRecord());
        wait(10);
        remove(verifier);
        assertTrue(!getJob().lacksVerifier && getJob().endsAt == START, "ended by its last record");
    }
}
